//! The size of compressed lists, and who pays when unread responses fill the memory of a small replica.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use flate2::Compression;
use flate2::read::{GzDecoder, GzEncoder};
use rand::SeedableRng;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::StdRng;
use rustls::{ClientConnection, StreamOwned};
use serde_json::json;
use tempfile::TempDir;

use super::memory::CONFIG_MAPS;
use crate::support::single::serve;
use crate::support::{Client, Running, eventually, wait_until};

pub const SECRETS: &str = "/api/v1/namespaces/default/secrets";
/// What a replica with a limit of 128 MiB has for request bodies and unread responses.
const CLIENT_BYTES: f64 = (8 << 20) as f64;
const USERS: usize = 60;
const EVICTED: &str = r#"kontiki_connections_ended_total{reason="unread"}"#;

type Http1 = StreamOwned<ClientConnection, TcpStream>;

/// Creates Secrets like Helm's, of 40 KB each.
pub fn create_secrets(server: &Client, count: u64) {
    for number in 0..count {
        let release = Alphanumeric.sample_string(&mut StdRng::seed_from_u64(number), 30_000);
        server.create(SECRETS, &format!("s{number}"), json!({"data": {"release": BASE64_STANDARD.encode(release)}}));
    }
}

/// Starts a small replica with 2 MB of Secrets, and with users whose tokens are `user0`, `user1` and so on.
fn small_replica(dir: &TempDir) -> (Running, Client) {
    let tokens = dir.path().join("tokens");
    let lines: Vec<_> = (0..USERS).map(|n| format!("user{n},user{n},{n},system:masters\n")).collect();
    std::fs::write(&tokens, lines.concat()).unwrap();
    let flags = ["--memory-limit=128Mi", "--token-auth-file", tokens.to_str().unwrap()];
    let (process, admin) = serve(&dir.path().join("data"), &flags);
    create_secrets(&admin, 50);
    (process, admin)
}

/// Requests the Secrets on a new connection, without reading the response.
fn begin_list(admin: &Client, user: usize) -> Http1 {
    let mut stream = admin.anonymous().http1();
    let request =
        format!("GET {SECRETS} HTTP/1.1\r\nHost: a\r\nConnection: close\r\nAuthorization: Bearer user{user}\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    stream
}

fn unread_bytes(admin: &Client) -> f64 {
    admin.metric(r#"kontiki_client_bytes{kind="response"}"#).unwrap()
}

fn upload(admin: &Client) -> u16 {
    let object = json!({"metadata": {"generateName": "large"}, "data": {"a": "x".repeat(500_000)}});
    admin.post(CONFIG_MAPS, &object).code
}

#[test]
fn compressed_secrets_are_nearly_as_small_as_with_the_default_level() {
    let dir = tempfile::tempdir().unwrap();
    let (_process, admin) = small_replica(&dir);
    for media in ["application/json", "application/vnd.kubernetes.protobuf"] {
        let sent = admin.with_header("accept", media).with_header("accept-encoding", "gzip").get(SECRETS).body;
        let mut plain = Vec::new();
        GzDecoder::new(&sent[..]).read_to_end(&mut plain).unwrap();
        let reference = GzEncoder::new(&plain[..], Compression::default()).read_to_end(&mut Vec::new()).unwrap();
        assert!(100 * sent.len() <= 105 * reference, "{media}: {} bytes instead of {reference}", sent.len());
    }
}

#[test]
fn lists_of_one_user_wait_for_memory_and_none_is_cut_off() {
    let dir = tempfile::tempdir().unwrap();
    let (_process, admin) = small_replica(&dir);
    let lists: Vec<Http1> = (0..80).map(|_| begin_list(&admin, 0)).collect();
    wait_until("the user's share is full", || unread_bytes(&admin) > 0.49 * CLIENT_BYTES);
    // Long enough for the connections to count as unread.
    std::thread::sleep(Duration::from_secs(5));
    assert!(unread_bytes(&admin) < CLIENT_BYTES);
    assert_eq!(upload(&admin), 201);
    assert_eq!(admin.get(SECRETS).code, 200);

    std::thread::scope(|scope| {
        for list in lists {
            scope.spawn(|| {
                let response = std::io::read_to_string(list).unwrap();
                assert!(response.starts_with("HTTP/1.1 429") || response.ends_with("]}\n"), "{response:.300}");
            });
        }
    });
    assert_eq!(admin.metric(EVICTED), None);
}

#[test]
fn unread_lists_end_when_another_user_needs_their_memory() {
    let dir = tempfile::tempdir().unwrap();
    let (_process, admin) = small_replica(&dir);
    // A user who holds no memory always gets some, so many users overrun the limit.
    let mut lists = Vec::new();
    for user in 0..USERS {
        let mut list = begin_list(&admin, user);
        list.read_exact(&mut [0]).unwrap();
        lists.push(list);
        if unread_bytes(&admin) > CLIENT_BYTES {
            break;
        }
    }
    // Long enough for the connections to count as unread.
    std::thread::sleep(Duration::from_secs(5));
    eventually(|| {
        let code = upload(&admin);
        let has_evicted = admin.metric(EVICTED).is_some();
        (code == 201 && has_evicted).then_some(()).ok_or(format!("status {code}, {} unread", unread_bytes(&admin)))
    });
    assert!(admin.metric(EVICTED).unwrap() < lists.len() as f64);
}
