//! A proxy whose connections share the bandwidth towards the servers, as on a real slow link.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tikv_mock::network::Stream;
use tokio::io::{self, AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::{Instant, sleep_until};

#[derive(Clone)]
pub(super) struct SharedLink {
    bytes_per_second: u64,
    /// The bytes that a connection takes at once. They are delivered even after it was closed.
    buffer_bytes: usize,
    busy_until: Arc<Mutex<Instant>>,
}

impl SharedLink {
    pub(super) fn new(bytes_per_second: u64, buffer_bytes: usize) -> Self {
        SharedLink {
            bytes_per_second,
            buffer_bytes,
            busy_until: Arc::new(Mutex::new(Instant::now())),
        }
    }

    /// Returns the client's end of a connection that leads through the link to `server`.
    pub(super) fn to(&self, server: Stream) -> DuplexStream {
        let (client, proxy) = io::duplex(self.buffer_bytes);
        let (mut from_client, mut to_client) = io::split(proxy);
        let (mut from_server, mut to_server) = io::split(server);
        tokio::spawn(async move {
            _ = io::copy(&mut from_server, &mut to_client).await;
            _ = to_client.shutdown().await;
        });

        let link = self.clone();
        tokio::spawn(async move {
            // The connections take turns of 20 ms.
            let mut packet = vec![0; link.bytes_per_second as usize / 50];
            while let Ok(len @ 1..) = from_client.read(&mut packet).await {
                sleep_until(link.reserve(len)).await;
                if to_server.write_all(&packet[..len]).await.is_err() {
                    break;
                }
            }
            _ = to_server.shutdown().await;
        });
        client
    }

    /// Returns the time at which so many further bytes have passed the link.
    fn reserve(&self, bytes: usize) -> Instant {
        let time = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let mut busy_until = self.busy_until.lock().unwrap();
        *busy_until = Instant::now().max(*busy_until) + time;
        *busy_until
    }
}
