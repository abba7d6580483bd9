//! Calls that the peer ends with the promise that it has not processed them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use tikv::Connector;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use super::*;

const NO_ERROR: u32 = 0;
const REFUSED_STREAM: u32 = 7;
const CANCEL: u32 = 8;

/// Makes the frame with which a proxy ends the stream of this id.
type Refusal = fn(u32) -> Vec<u8>;

/// Swaps a value at a store that does not get to it before `interrupt` has run.
async fn swap(setup: &Setup, config: Config, interrupt: impl AsyncFnOnce()) -> tikv::Result<bool> {
    let raw = config.connect_raw(&setup.pd).await.unwrap().with_atomic();
    raw.compare_and_swap("k", None::<&str>, "1").await.unwrap();
    setup.cluster.pause_store(1);
    let interrupted = async {
        sleep(Duration::from_millis(100)).await;
        interrupt().await;
        setup.cluster.resume_store(1);
    };
    let swapped = async { raw.compare_and_swap("k", Some("1"), "2").await };
    Ok(tokio::join!(swapped, interrupted).0?.swapped)
}

/// Connects through a proxy that does not forward the stream `refused` of the first connection to the
/// store. It responds with the frame that `refusal` makes of that id.
fn refusing(setup: &Setup, refused: u32, refusal: Refusal) -> Config {
    let (network, store) = (setup.network.clone(), setup.store.clone());
    let refused = Arc::new(AtomicU32::new(refused));
    Config::default().with_connector(Connector::new(move |to| {
        let server = network.connect(to.address(), None);
        let refused = (to.address() == store).then(|| refused.swap(0, Ordering::Relaxed));
        async move {
            let (client, proxy) = tokio::io::duplex(1 << 16);
            let (mut from_client, mut to_client) = tokio::io::split(proxy);
            let (mut from_server, mut to_server) = tokio::io::split(server.await?);
            let (sender, mut frames) = tokio::sync::mpsc::channel::<Vec<u8>>(16);
            let refusals = sender.clone();
            tokio::spawn(async move {
                let mut preface = [0; 24];
                from_client.read_exact(&mut preface).await.ok()?;
                to_server.write_all(&preface).await.ok()?;
                while let Some((id, frame)) = read_frame(&mut from_client).await {
                    if id == 0 || Some(id) != refused {
                        to_server.write_all(&frame).await.ok()?;
                    } else if frame[3] == 1 {
                        refusals.send(refusal(id)).await.ok()?;
                    }
                }
                Some(())
            });
            tokio::spawn(async move {
                while let Some((_, frame)) = read_frame(&mut from_server).await {
                    sender.send(frame).await.ok()?;
                }
                Some(())
            });
            tokio::spawn(async move {
                while let Some(frame) = frames.recv().await {
                    to_client.write_all(&frame).await.ok()?;
                }
                Some(())
            });
            Ok(client)
        }
    }))
}

/// Reads a frame of HTTP/2, and returns it with the id of its stream.
async fn read_frame(from: &mut (impl AsyncRead + Unpin)) -> Option<(u32, Vec<u8>)> {
    let mut head = [0; 9];
    from.read_exact(&mut head).await.ok()?;
    let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
    from.read_exact(&mut payload).await.ok()?;
    let id = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
    Some((id, [&head[..], &payload].concat()))
}

fn reset(id: u32, code: u32) -> Vec<u8> {
    [&[0, 0, 4, 3, 0][..], &id.to_be_bytes(), &code.to_be_bytes()].concat()
}

fn go_away(last_id: u32) -> Vec<u8> {
    let head = [0, 0, 8, 7, 0, 0, 0, 0, 0];
    [&head[..], &last_id.to_be_bytes(), &NO_ERROR.to_be_bytes()].concat()
}

#[tokio::test(start_paused = true)]
async fn a_swap_is_sent_again_only_if_the_peer_has_not_processed_it() {
    let refusals: [(Refusal, bool); 3] = [
        (|id| reset(id, REFUSED_STREAM), true),
        (|id| go_away(id - 2), true),
        (|id| reset(id, CANCEL), false),
    ];
    for (refusal, is_unprocessed) in refusals {
        let setup = Setup::new().await;
        // The second call of a connection has the id 3.
        match swap(&setup, refusing(&setup, 3, refusal), async || ()).await {
            Ok(swapped) => assert!(swapped && is_unprocessed),
            Err(error) => assert!(error.is_undetermined() && !is_unprocessed, "{error}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_swap_that_goaway_has_included_is_undetermined_when_its_connection_ends() {
    let setup = Setup::new().await;
    let close = async || {
        let connections = setup.store_connections();
        connections.iter().for_each(|it| it.go_away(NO_ERROR));
        sleep(Duration::from_millis(10)).await;
        connections.iter().for_each(Connection::reset);
    };
    let error = swap(&setup, setup.config(), close).await.unwrap_err();
    assert!(error.is_undetermined(), "{error}");
}
