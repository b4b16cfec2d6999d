//! A TCP proxy in front of each replica's peer port. It gives links their quality. On a cut link it delays all data,
//! like a network that neither delivers nor rejects packets. It listens only while its replica runs, so that a replica
//! without a process refuses connections, though without the delay of the link.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};

use anyhow::Context;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Pids;
use super::wire::{Quality, Wire};
use crate::{ports, process};

type Link = (usize, usize);
type Cuts = watch::Receiver<BTreeSet<Link>>;

pub struct Proxies {
    quality: Quality,
    cuts: watch::Sender<BTreeSet<Link>>,
    /// The process ids by replica. The sender of a connection is found by the process that owns its other end.
    pids: Pids,
    /// The address of each replica's proxy, and the one at which the replica listens.
    addresses: BTreeMap<usize, (SocketAddr, SocketAddr)>,
    /// The task that accepts connections for each running replica. It ends on drop.
    listeners: Mutex<BTreeMap<usize, JoinSet<()>>>,
}

impl Proxies {
    pub fn new(quality: Quality) -> Proxies {
        let cuts = watch::channel(BTreeSet::new()).0;
        Proxies { quality, cuts, pids: Pids::default(), addresses: BTreeMap::new(), listeners: Mutex::default() }
    }

    /// Adds a proxy for the replica that listens at `target`, and returns the proxy's address.
    pub fn add(&mut self, to: usize, target: SocketAddr) -> anyhow::Result<SocketAddr> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, ports::reserve()?));
        self.addresses.insert(to, (address, target));
        Ok(address)
    }

    pub fn started(&self, to: usize, pid: u32) -> anyhow::Result<()> {
        self.set_pid(to, pid);
        let (address, target) = *self.addresses.get(&to).context("the replica has no proxy")?;
        let listener = listen(address).with_context(|| format!("the proxy at {address}"))?;
        let (quality, cuts, pids) = (self.quality, self.cuts.subscribe(), self.pids.clone());
        self.listeners.lock().entry(to).or_default().spawn(async move {
            while let Ok((inbound, source)) = listener.accept().await {
                let known: Vec<_> = pids.lock().clone();
                let from =
                    known.iter().position(|pid| pid.is_some_and(|pid| process::holds_connection(pid, source, address)));
                tokio::spawn(forward(inbound, target, from.map(|from| (from, to)), quality, cuts.clone()));
            }
        });
        Ok(())
    }

    pub fn ended(&self, index: usize) {
        self.listeners.lock().remove(&index);
    }

    fn set_pid(&self, index: usize, pid: u32) {
        let mut pids = self.pids.lock();
        if pids.len() <= index {
            pids.resize(index + 1, None);
        }
        pids[index] = Some(pid);
    }

    pub fn cut(&self, from: usize, to: usize) {
        self.cuts.send_if_modified(|cuts| cuts.insert((from, to)));
    }

    pub fn heal(&self, from: usize, to: usize) {
        self.cuts.send_if_modified(|cuts| cuts.remove(&(from, to)));
    }
}

fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    // After a quick restart, the task with the previous listener may not have ended yet.
    socket.set_reuseport(true)?;
    socket.bind(address)?;
    socket.listen(128)
}

async fn forward(inbound: TcpStream, target: SocketAddr, link: Option<Link>, quality: Quality, cuts: Cuts) {
    let back = link.map(|(from, to)| (to, from));
    // A TCP handshake needs both directions, and a round trip.
    if open(link, &mut cuts.clone()).await.is_err() || open(back, &mut cuts.clone()).await.is_err() {
        return;
    }
    tokio::time::sleep(quality.one_way() + quality.one_way()).await;
    let Ok(outbound) = TcpStream::connect(target).await else { return };
    let _ = inbound.set_nodelay(true);
    let _ = outbound.set_nodelay(true);
    let ((from, to), (target_from, target_to)) = (inbound.into_split(), outbound.into_split());
    // Peers close both directions at once, so the end of one closes the connection.
    tokio::select! {
        _ = pump(from, target_to, link, quality, cuts.clone()) => {}
        _ = pump(target_from, to, back, quality, cuts) => {}
    }
}

async fn open(link: Option<Link>, cuts: &mut Cuts) -> Result<(), watch::error::RecvError> {
    let Some(link) = link else { return Ok(()) };
    cuts.wait_for(|cuts| !cuts.contains(&link)).await.map(drop)
}

async fn pump(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    link: Option<Link>,
    quality: Quality,
    mut cuts: Cuts,
) -> anyhow::Result<()> {
    let (sender, mut wire) = Wire::new(quality);
    let send = async {
        let mut buffer = vec![0; 64 << 10];
        loop {
            // A reset travels like the end of the data.
            let length = from.read(&mut buffer).await.unwrap_or(0);
            sender.send((Instant::now(), buffer[..length].to_vec())).await?;
            if length == 0 {
                return std::future::pending().await;
            }
        }
    };
    let deliver = async {
        loop {
            let data = wire.receive().await.unwrap_or_default();
            open(link, &mut cuts).await?;
            if data.is_empty() {
                return Ok(());
            }
            // If the receiver has closed the connection, the other direction ends it, after its delay.
            let _ = to.write_all(&data).await;
        }
    };
    tokio::select! {
        result = send => result,
        result = deliver => result,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn cut_link_delays_data_until_it_is_healed() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let mut proxies = Proxies::new(Quality::default());
        // This process is replica 0 and connects to replica 1.
        proxies.set_pid(0, std::process::id());
        let address = proxies.add(1, listener.local_addr().unwrap()).unwrap();
        proxies.started(1, u32::MAX).unwrap();
        let mut here = TcpStream::connect(address).await.unwrap();
        let (mut there, _) = listener.accept().await.unwrap();
        let mut byte = [0];
        here.write_all(b"a").await.unwrap();
        there.read_exact(&mut byte).await.unwrap();

        proxies.cut(0, 1);
        here.write_all(b"b").await.unwrap();
        there.write_all(b"c").await.unwrap();
        here.read_exact(&mut byte).await.unwrap();
        assert_eq!(&byte, b"c", "the reverse direction is open");
        let nothing = tokio::time::timeout(Duration::from_millis(50), there.read_exact(&mut byte)).await;
        assert!(nothing.is_err(), "{byte:?}");
        proxies.heal(0, 1);
        there.read_exact(&mut byte).await.unwrap();
        assert_eq!(&byte, b"b");

        proxies.ended(1);
        tokio::task::yield_now().await;
        let refused = TcpStream::connect(address).await.unwrap_err();
        assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
    }
}
