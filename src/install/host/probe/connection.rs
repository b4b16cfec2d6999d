//! The hidden command `kontiki check-connection`, which the probe runs in a pod's network namespace.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};

const TIMEOUT: Duration = Duration::from_secs(3);
/// The limit for a response to a query without EDNS.
const MAX_RESPONSE_BYTES: usize = 512;

#[derive(Args)]
pub struct ProbeArgs {
    /// Address to open a TCP connection to
    #[arg(value_name = "ip:port")]
    address: SocketAddr,
    /// Instead, ask the DNS server at that address for this name, and print the answer
    #[arg(long, value_name = "name")]
    resolve: Option<String>,
}

impl ProbeArgs {
    pub fn run(self) -> Result<()> {
        match &self.resolve {
            Some(name) => println!("{}", resolve(self.address, name)?),
            None => drop(TcpStream::connect_timeout(&self.address, TIMEOUT)?),
        }
        Ok(())
    }
}

/// The system's resolver is no use here, because it would read the host's configuration.
pub fn resolve(server: SocketAddr, name: &str) -> Result<Ipv4Addr> {
    let mut query = Packet::new_query(rand::random());
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(Name::new(name)?, TYPE::A.into(), CLASS::IN.into(), false));

    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.connect(server)?;
    socket.send(&query.build_bytes_vec()?)?;

    let mut buffer = [0; MAX_RESPONSE_BYTES];
    let length = match socket.recv(&mut buffer) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => bail!("no response within {TIMEOUT:?}"),
        received => received?,
    };
    let response = Packet::parse(&buffer[..length]).context("the response is invalid")?;
    ensure!(response.id() == query.id(), "the response belongs to another query");
    ensure!(response.rcode() == RCODE::NoError, "the server answered {:?}", response.rcode());

    let address = response.answers.iter().find_map(|answer| match &answer.rdata {
        RData::A(record) => Some(Ipv4Addr::from_bits(record.address)),
        _ => None,
    });
    address.context("the response has no address")
}
