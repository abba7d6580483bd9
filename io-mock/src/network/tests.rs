//! The behaviour of streams under each fault, in virtual time.

use std::io::ErrorKind;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};

use super::*;

const ADDRESS: &str = "127.0.0.1:1";
const SECOND: Duration = Duration::from_secs(1);

async fn connected(link: Link, user_timeout: Option<Duration>) -> (Network, Stream, Stream) {
    let network = Network::new();
    network.set_default_link(link);
    let mut listener = network.listen(ADDRESS.parse().unwrap()).unwrap();
    let client = network.connect(ADDRESS, user_timeout).await.unwrap();
    (network, client, listener.accept().await)
}

/// The bytes that arrive until the stream ends or is silent for a minute.
async fn received(stream: &mut Stream) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let Ok(Ok(1..)) = timeout(60 * SECOND, stream.read_buf(&mut bytes)).await {}
    bytes
}

#[tokio::test(start_paused = true)]
async fn lost_bytes_arrive_late_unless_the_client_has_given_up() {
    // The user timeout, whether the client drops the stream, and whether the bytes arrive after 5
    // s.
    for (user_timeout, drops, arrives) in [
        (None, false, true),
        (None, true, true),
        (Some(10 * SECOND), false, true),
        (Some(10 * SECOND), true, false),
        (Some(3 * SECOND), false, false),
    ] {
        let (network, mut client, mut server) = connected(Link::default(), user_timeout).await;
        network.partition(ADDRESS);
        client.write_all(b"late").await.unwrap();
        let _kept = (!drops).then_some(client);
        assert!(timeout(5 * SECOND, server.read_u8()).await.is_err());
        network.heal(ADDRESS);
        let has_arrived = received(&mut server).await == b"late";
        assert_eq!(has_arrived, arrives, "{user_timeout:?} {drops}");
        assert_eq!(network.connections_open(), usize::from(!drops));
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_reads_late_bytes_before_it_sees_the_connection_close() {
    let (network, mut client, mut server) = connected(Link::default(), None).await;
    network.partition(ADDRESS);
    client.write_u8(7).await.unwrap();
    drop(client);
    network.heal(ADDRESS);
    assert_eq!(server.read_u8().await.unwrap(), 7);
    assert!(timeout(SECOND / 10, server.read_u8()).await.is_err());
    server.write_u8(8).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_user_timeout_wakes_a_reader_when_bytes_make_no_progress() {
    for fault in [
        Connection::lose_packets,
        Connection::lose_responses,
        Connection::stop_reading,
    ] {
        let link = Link::default().buffer_bytes(100);
        let (_, client, _server) = connected(link, Some(3 * SECOND)).await;
        fault(&client.connection());
        let (mut reader, mut writer) = tokio::io::split(client);
        let read = tokio::spawn(async move { reader.read_u8().await });
        sleep(60 * SECOND).await;
        let start = Instant::now();
        let _ = writer.write_all(&[0; 150]).await;
        assert_eq!(read.await.unwrap().unwrap_err().kind(), ErrorKind::TimedOut);
        assert_eq!(start.elapsed().as_secs(), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_link_takes_its_time_and_does_not_time_out() {
    let link = Link::default().bytes_per_second(100_000).set_up(5 * SECOND);
    let (_, mut client, mut server) = connected(link.buffer_bytes(50_000), Some(SECOND)).await;
    let sent: Vec<u8> = (0..1_000_000_u32).map(|it| (it % 251) as u8).collect();
    let (start, mut bytes) = (Instant::now(), vec![0; sent.len()]);
    tokio::try_join!(client.write_all(&sent), server.read_exact(&mut bytes)).unwrap();
    assert!(bytes == sent);
    assert_eq!(start.elapsed().as_secs(), 15);
}

#[tokio::test(start_paused = true)]
async fn connects_are_refused_lost_and_redirected() {
    let network = Network::new();
    let connect = async |address| network.connect(address, None).await.map_err(|it| it.kind());
    let _listener = network.listen(ADDRESS.parse().unwrap()).unwrap();
    assert_eq!(
        connect("pd:1").await.err(),
        Some(ErrorKind::ConnectionRefused)
    );
    network.alias("pd:1", ADDRESS);
    network.refuse_connects(ADDRESS);
    assert_eq!(
        connect(ADDRESS).await.err(),
        Some(ErrorKind::ConnectionRefused)
    );
    let mut stream = connect("pd:1").await.unwrap();
    network.reset("pd:1");
    assert_eq!(
        stream.read_u8().await.unwrap_err().kind(),
        ErrorKind::ConnectionReset
    );
    network.black_hole_connects("pd:1");
    assert_eq!(connect("pd:1").await.err(), Some(ErrorKind::TimedOut));
    assert_eq!(network.connections_made("pd:1"), 1);
}

#[tokio::test(start_paused = true)]
async fn the_proxy_inserts_frames_between_others_and_responds_to_pings() {
    let (_, mut client, mut server) = connected(Link::default(), None).await;
    let ping = |flags: u8| [&[0, 0, 8, 6, flags, 0, 0, 0, 0][..], b"12345678"].concat();
    client.write_all(&[0; 24]).await.unwrap();
    server.write_all(&ping(0)[..5]).await.unwrap();
    client.connection().go_away(2);
    client.connection().mute();
    server.write_all(&ping(0)[5..]).await.unwrap();
    server.write_all(&ping(0)).await.unwrap();
    client.write_all(&ping(0)).await.unwrap();
    let go_away = vec![0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2];
    assert_eq!(
        received(&mut client).await,
        [ping(0), go_away, ping(1)].concat()
    );
    assert_eq!(received(&mut server).await, [0; 24]);
}
