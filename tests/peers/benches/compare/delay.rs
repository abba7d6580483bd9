//! TCP proxies on loopback that lengthen each round trip between clients and the servers of a cluster.
//!
//! Clients learn all addresses from PD. So the proxies of PD replace the address of each server in
//! its responses with that of the server's proxy, which has the same length.
//!
//! Only responses are delayed. To a client, that is the same as half of the delay in each direction,
//! and it needs one timer instead of two. Threads do the waiting, since tokio's timers are 1 ms apart.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use tikv_proto::pdpb;
use tokio::task::JoinSet;

/// The bytes of one read.
const CHUNK_BYTES: usize = 64 << 10;
/// The chunks that one connection holds. With more, the server has to wait.
const CHUNKS_MAX: usize = 1024;
/// A greater overhead comes from other work on the machine, and may not last.
const OVERHEAD_MAX: Duration = Duration::from_micros(300);
/// The length, type, flags and stream before each HTTP/2 frame.
const FRAME_HEADER: usize = 9;
const DATA_FRAME: u8 = 0;

/// Pairs of an advertised address and its replacement, as Protobuf strings with their length.
type Replacements = Vec<(Vec<u8>, Vec<u8>)>;

#[derive(Clone, Copy)]
pub struct Delay {
    /// The time for which a proxy holds each response.
    hold: Duration,
    /// The median round trip to an echo server, without and with a proxy.
    pub measured: [Duration; 2],
}

impl Delay {
    /// Measures the time that a proxy takes by itself, and subtracts it.
    pub fn calibrate(wanted: Duration) -> io::Result<Self> {
        let (direct, proxied) = (echo_times(None)?, echo_times(Some(wanted))?);
        // The lower quartile, so that the delay is rather too long than too short.
        let quartile = |times: &[Duration]| times[times.len() / 4];
        let overhead = quartile(&proxied).saturating_sub(quartile(&direct) + wanted);
        let hold = wanted.saturating_sub(overhead.min(OVERHEAD_MAX));
        let measured = [direct, echo_times(Some(hold))?].map(|times| times[times.len() / 2]);
        Ok(Delay { hold, measured })
    }

    /// Starts a proxy for each member of PD and each store. Fails unless all are on loopback.
    pub async fn proxies(self, pd: &str) -> io::Result<Proxies> {
        for address in pd.split(',') {
            loopback(address)?;
        }
        let (members, stores) = advertised(pd).await.map_err(io::Error::other)?;
        let (mut routes, mut replacements) = (Vec::new(), Replacements::new());
        for address in members.iter().chain(&stores) {
            let (host, server) = loopback(address)?;
            let listener = listen_beside(server)?;
            let proxy = format!("{host}:{}", listener.local_addr()?.port());
            let string = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
            replacements.push((string(address), string(&proxy)));
            routes.push((listener, server, proxy));
        }
        let (_, _, first) = routes
            .first()
            .ok_or(io::Error::other("PD has no members"))?;
        let pd = first.trim_start_matches("http://").to_owned();
        let (replacements, mut listeners) = (Arc::new(replacements), JoinSet::new());
        for (index, (listener, server, _)) in routes.into_iter().enumerate() {
            let replacements = (index < members.len()).then(|| replacements.clone());
            listener.set_nonblocking(true)?;
            let listener = tokio::net::TcpListener::from_std(listener)?;
            listeners.spawn(async move {
                while let Ok((client, _)) = listener.accept().await {
                    // The client sees a closed connection if the server is down.
                    let _ = client.into_std().and_then(|client| {
                        forward(client, server, self.hold, replacements.clone())
                    });
                }
            });
        }
        Ok(Proxies {
            pd,
            _listeners: listeners,
        })
    }
}

/// Accepts connections until it is dropped. Each connection ends when its client or server closes it.
pub struct Proxies {
    /// The address for clients.
    pub pd: String,
    _listeners: JoinSet<()>,
}

/// The addresses of PD's members, and those of the stores.
async fn advertised(pd: &str) -> tikv::Result<(Vec<String>, Vec<String>)> {
    let client = tikv::connect(pd).await?;
    let members = client.pd().send(pdpb::GetMembersRequest::default()).await?;
    let members = members.members.into_iter().flat_map(|it| it.client_urls);
    let stores = client.regions().stores().await?;
    let stores = stores.iter().map(|store| store.address.to_string());
    Ok((members.collect(), stores.collect()))
}

/// Returns the text before the port, and the socket address.
pub fn loopback(address: &str) -> io::Result<(&str, SocketAddr)> {
    let parse = || {
        let (host, port) = address.rsplit_once(':')?;
        let ip: IpAddr = match host.trim_start_matches("http://").trim_matches(['[', ']']) {
            "localhost" => Ipv4Addr::LOCALHOST.into(),
            ip => ip.parse().ok()?,
        };
        Some((host, SocketAddr::new(ip, port.parse().ok()?))).filter(|_| ip.is_loopback())
    };
    let message =
        format!("`--delay` needs all servers on loopback and without TLS; one is at {address}");
    parse().ok_or(io::Error::other(message))
}

/// Listens on a free port that has as many digits as that of the server.
fn listen_beside(server: SocketAddr) -> io::Result<TcpListener> {
    let lowest = 10_u16.pow(server.port().max(1).ilog10());
    let ports = (lowest..lowest.saturating_mul(10)).rev();
    let addresses: Vec<_> = ports
        .map(|port| SocketAddr::new(server.ip(), port))
        .collect();
    TcpListener::bind(&*addresses)
}

/// Starts the threads of one connection.
fn forward(
    client: TcpStream,
    server: SocketAddr,
    hold: Duration,
    replacements: Option<Arc<Replacements>>,
) -> io::Result<()> {
    let server = TcpStream::connect(server)?;
    client.set_nonblocking(false)?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let mut responses = BufReader::with_capacity(CHUNK_BYTES, server.try_clone()?);
    let mut requests = client.try_clone()?;
    let (queue, queued) = mpsc::sync_channel(CHUNKS_MAX);
    thread::spawn(move || {
        let mut chunk = vec![0; CHUNK_BYTES];
        while let Ok(len @ 1..) = requests.read(&mut chunk)
            && (&server).write_all(&chunk[..len]).is_ok()
        {}
        server.shutdown(Shutdown::Both)
    });
    thread::spawn(move || {
        while let Ok(chunk) = read_chunk(&mut responses, replacements.as_deref())
            && queue.send((Instant::now() + hold, chunk)).is_ok()
        {}
    });
    thread::spawn(move || {
        for (due, chunk) in queued {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if (&client).write_all(&chunk).is_err() {
                break;
            }
        }
        client.shutdown(Shutdown::Both)
    });
    Ok(())
}

/// Reads what has arrived; from PD, in whole HTTP/2 frames.
fn read_chunk(
    from: &mut BufReader<TcpStream>,
    replacements: Option<&Replacements>,
) -> io::Result<Vec<u8>> {
    if from.fill_buf()?.is_empty() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let Some(replacements) = replacements else {
        let chunk = from.buffer().to_vec();
        from.consume(chunk.len());
        return Ok(chunk);
    };
    let mut chunk = Vec::new();
    while !from.buffer().is_empty() && chunk.len() < CHUNK_BYTES {
        let mut header = [0; FRAME_HEADER];
        from.read_exact(&mut header)?;
        let [high, middle, low, kind, ..] = header;
        let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
        from.read_exact(&mut payload)?;
        // A frame has room for 16 KiB, and the lists of one machine's servers are shorter.
        if kind == DATA_FRAME {
            replace(&mut payload, replacements);
        }
        chunk.extend(header);
        chunk.extend(payload);
    }
    Ok(chunk)
}

fn replace(payload: &mut [u8], replacements: &Replacements) {
    for at in 0..payload.len() {
        let rest = &mut payload[at..];
        if let Some((_, new)) = replacements.iter().find(|(old, _)| rest.starts_with(old)) {
            rest[..new.len()].copy_from_slice(new);
        }
    }
}

/// Connects to a new echo server, through a proxy if `hold` is given.
pub fn connect_to_echo(hold: Option<Duration>) -> io::Result<TcpStream> {
    let listen = || TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
    let (echo, proxy) = (listen()?, listen()?);
    let client = TcpStream::connect(if hold.is_some() { &proxy } else { &echo }.local_addr()?)?;
    if let Some(hold) = hold {
        forward(proxy.accept()?.0, echo.local_addr()?, hold, None)?;
    }
    let (server, _) = echo.accept()?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    thread::spawn(move || {
        let mut chunk = [0; 4096];
        while let Ok(len @ 1..) = (&server).read(&mut chunk)
            && (&server).write_all(&chunk[..len]).is_ok()
        {}
    });
    Ok(client)
}

/// The times of round trips, sorted.
fn echo_times(hold: Option<Duration>) -> io::Result<Vec<Duration>> {
    let mut client = connect_to_echo(hold)?;
    let (mut times, end) = (Vec::new(), Instant::now() + Duration::from_secs(1));
    while times.is_empty() || times.len() < 200 && Instant::now() < end {
        let began = Instant::now();
        client.write_all(&[0])?;
        client.read_exact(&mut [0])?;
        times.push(began.elapsed());
    }
    times.sort();
    Ok(times)
}
