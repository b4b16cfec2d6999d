//! Every kind of stream fails visibly when its kubelet dies or its replica shuts down.

use std::io::{Read, Write};
use std::process::Stdio;

use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::{self, Message};

use super::Nodes;
use crate::support::{Running, wait_until};

/// A kubectl process that has received its first output.
struct OpenStream {
    kubectl: Running,
    description: String,
    expected_error: &'static str,
}

fn open(nodes: &Nodes, websockets: bool, args: &[&str], expected_error: &'static str) -> OpenStream {
    let description = format!("{args:?}, websockets: {websockets}");
    let mut command = nodes.kubectl(websockets, args);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut kubectl = Running(command.spawn().unwrap());
    writeln!(kubectl.0.stdin.as_ref().unwrap(), "before").unwrap();
    kubectl.0.stdout.as_mut().unwrap().read_exact(&mut [0]).expect(&description);
    OpenStream { kubectl, description, expected_error }
}

/// Opens the logs as a WebSocket. The returned function reads them to the end.
fn websocket_logs(nodes: &Nodes, query: &str) -> impl FnOnce() -> CloseCode + use<> {
    let url = format!("ws://localhost/api/v1/namespaces/default/pods/new/log{query}");
    let (mut socket, _) = tungstenite::client(url, nodes.cluster.client(0).http1()).unwrap();
    move || loop {
        if let Message::Close(frame) = socket.read().unwrap() {
            return frame.unwrap().code;
        }
    }
}

fn assert_streams_fail(nodes: &Nodes, interrupt: impl FnOnce(&Nodes)) {
    let mut streams = vec![open(nodes, true, &["logs", "-f", "new"], "error")];
    for (pod, websockets) in [("new", true), ("new", false), ("old", true)] {
        streams.push(open(nodes, websockets, &["exec", "-i", pod, "--", "cat"], "exit status is unknown"));
        streams.push(open(nodes, websockets, &["attach", "-q", "-i", pod], "exit status is unknown"));
        streams.push(open(nodes, websockets, &["port-forward", pod, ":80"], "lost connection to pod"));
    }
    assert_eq!(websocket_logs(nodes, "")(), CloseCode::Normal);
    let read_followed_logs = websocket_logs(nodes, "?follow=true");

    interrupt(nodes);

    assert_eq!(read_followed_logs(), CloseCode::Error);
    for OpenStream { mut kubectl, description, expected_error } in streams {
        wait_until(&description, || kubectl.0.try_wait().unwrap().is_some());
        let errors = std::io::read_to_string(kubectl.0.stderr.take().unwrap()).unwrap();
        assert_eq!(kubectl.wait(), Some(1), "{description}: {errors}");
        assert!(errors.contains(expected_error), "{description}: {errors}");
    }
}

#[test]
fn streams_fail_when_the_kubelet_dies() {
    let nodes = Nodes::start_with(1, "");
    assert_streams_fail(&nodes, |nodes| nodes.kubelets.iter().for_each(|(kubelet, _)| kubelet.signal("-KILL")));
    // Two logs, six commands and the unwrapped port forwarding. Opaque tunnels only count if the kernel resets them.
    assert!(nodes.cluster.metric(0, "kontiki_backend_streams_interrupted_total") >= 9.0);
    wait_until("the release of all streams", || nodes.cluster.metric(0, "kontiki_backend_requests") == 0.0);
}

#[test]
fn streams_fail_when_the_replica_shuts_down() {
    assert_streams_fail(&Nodes::start_with(1, ""), |nodes| nodes.cluster.signal(0, "-TERM"));
}
