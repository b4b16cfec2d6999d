//! Ports for processes that bind them later, and again after a restart.

use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};

/// Below the ephemeral range, because an outgoing connection could otherwise occupy the port of a stopped replica.
const PORTS: std::ops::Range<u16> = 10_000..32_000;
const MAX_TRIES: usize = 10_000;

/// Finds a free TCP port. No other call, in any process, returns it while this process runs: the UDP port with the same
/// number stays bound as a lock.
pub fn reserve() -> io::Result<u16> {
    for port in std::iter::repeat_with(|| rand::random_range(PORTS)).take(MAX_TRIES) {
        let address = (Ipv4Addr::LOCALHOST, port);
        if let Ok(lock) = UdpSocket::bind(address)
            && TcpListener::bind(address).is_ok()
        {
            std::mem::forget(lock);
            return Ok(port);
        }
    }
    Err(io::Error::new(io::ErrorKind::AddrInUse, "no free port found"))
}
