//! The workload in which watches read steadily over slow links, directly and through `kontiki balancer`.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::objects::release_secret;
use crate::balancer::Balancer;
use crate::compare::stress::client::{Call, StressClient};
use crate::compare::stress::meter::Measurement;
use crate::compare::stress::run::{Run, Via};
use crate::load::wire::Format;

/// Each rate has one reader with a direct connection, and one behind the balancer.
const BITS_PER_SECOND: [usize; 3] = [32_000, 64_000, 512_000];
/// Ethernet's segments and a small window, so that loopback buffers no more than a real link.
const SEGMENT_BYTES: u32 = 1_400;
const RECEIVE_BUFFER_BYTES: u32 = 16 << 10;
/// How much unused link time can be made up for. It compensates for late timers.
const MAX_BURST: Duration = Duration::from_millis(100);

/// A client behind a slow link, and the Secrets that it reads. Each Secret takes a second.
struct SlowReader {
    client: StressClient,
    path: String,
    _link: JoinSet<io::Result<()>>,
}

impl SlowReader {
    async fn new(run: &Run<'_>, server: SocketAddr, bytes_per_second: usize) -> anyhow::Result<SlowReader> {
        let secrets = run.core_path("secrets");
        let label = format!("port-{}-rate-{bytes_per_second}", server.port());
        for number in 0..run.size {
            let mut secret = release_secret(number, bytes_per_second);
            secret["metadata"] = serde_json::json!({"name": format!("{label}-{number:05}"), "labels": {"link": label}});
            run.create(&secrets, &secret).await?;
        }

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let client = StressClient::new(run.access(Via::Follower, 0).at(&format!("https://{}", listener.local_addr()?)));
        let mut link = JoinSet::new();
        link.spawn(throttle(listener, server, bytes_per_second));
        Ok(SlowReader { client, path: format!("{secrets}?labelSelector=link%3D{label}"), _link: link })
    }

    async fn read(&self, count: usize) -> anyhow::Result<()> {
        self.client.watch(&self.path, Format::Protobuf, 0).await?.receive("ADDED", count).await?;
        // Buffers along the way can deliver all events even though the server has closed the connection.
        self.client.send(Call::get("/version")).await
    }
}

pub async fn slow_links(mut run: Run<'_>) -> anyhow::Result<Measurement> {
    let count = run.size;
    let access = run.access(Via::Follower, 0);
    let server: SocketAddr = access.server.trim_start_matches("https://").parse()?;
    let kubeconfig = run.testbed.dir.join("pki/admin.kubeconfig");
    let log = run.testbed.dir.join(format!("{}-balancer.log", run.name));
    let listen = (Ipv4Addr::LOCALHOST, 0).into();
    let balancer = Balancer::start(&run.testbed.kontiki, listen, &kubeconfig, &[server], &log).await?;
    StressClient::new(access.at(&format!("https://{}", balancer.address))).wait_for(&Call::get("/version")).await?;

    let mut readers = Vec::new();
    for address in [server, balancer.address] {
        for bits_per_second in BITS_PER_SECOND {
            readers.push(SlowReader::new(&run, address, bits_per_second / 8).await?);
        }
    }

    // The balancer's health checks count as idle load, but only in this workload.
    let idle_cores = run.testbed.idle_cores.take();
    let measurement = run.measure(join_all(readers.iter().map(|reader| reader.read(count)))).await;
    run.testbed.idle_cores = idle_cores;
    measurement
}

/// Forwards a single connection to `server`, and limits the rate of the responses.
async fn throttle(listener: TcpListener, server: SocketAddr, bytes_per_second: usize) -> io::Result<()> {
    let (client, _) = listener.accept().await?;
    drop(listener);
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
    SockRef::from(&socket).set_tcp_mss(SEGMENT_BYTES)?;
    let (mut from_server, mut to_server) = socket.connect(server).await?.into_split();
    let (mut from_client, mut to_client) = client.into_split();

    let responses = async {
        let mut segment = [0; SEGMENT_BYTES as usize];
        let mut due = Instant::now();
        loop {
            let length = from_server.read(&mut segment).await?;
            if length == 0 {
                return io::Result::Ok(());
            }
            due =
                due.max(Instant::now() - MAX_BURST) + Duration::from_secs_f64(length as f64 / bytes_per_second as f64);
            sleep_until(due).await;
            to_client.write_all(&segment[..length]).await?;
        }
    };
    tokio::select! {
        result = responses => result,
        result = tokio::io::copy(&mut from_client, &mut to_server) => result.map(drop),
    }
}
