//! `--virtual-ip`, with replicas and clients in network namespaces that a bridge connects.

mod lan;

use std::process::Command;

use serde_json::{Value, json};

use self::lan::{Lan, POD, VIRTUAL, WORKER, others, signal};
use crate::auth::clocks::Clock;
use crate::support::logged::{Logged, run};
use crate::support::{KONTIKI, assert_has, eventually, skip, wait_until};

/// Begins a response that never ends.
const BACKEND: &str = r#"
import socket, time
server = socket.create_server(("", 8080))
print("listening", flush=True)
client, _ = server.accept()
client.recv(65536)
client.sendall(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n")
time.sleep(3600)
"#;
/// Opens many connections, and has a shell pull the holder's cable right after the last one. Then waits for their ends.
const CROWD: &str = r#"
import socket, ssl, subprocess, sys
host, switch, port = sys.argv[1:]
ip = subprocess.Popen(["ip", "-netns", switch, "-batch", "-"], stdin=subprocess.PIPE)
context = ssl._create_unverified_context()
clients = [context.wrap_socket(socket.create_connection((host, 6443))) for _ in range(60)]
ip.communicate(f"link set {port} down\n".encode())
for number, client in enumerate(clients):
    print("waiting for", number, flush=True)
    try:
        client.recv(1)
    except OSError:
        pass
print("all have ended", flush=True)
"#;
/// Freezes the holder and starts handshakes, which its kernel acknowledges. Then waits for an answer or a reset on each.
const QUEUED: &str = r#"
import os, signal, socket, ssl, sys
host, pid = sys.argv[1:]
hello = ssl.MemoryBIO()
try:
    ssl._create_unverified_context().wrap_bio(ssl.MemoryBIO(), hello).do_handshake()
except ssl.SSLWantReadError:
    hello = hello.read()
os.kill(int(pid), signal.SIGSTOP)
clients = []
for _ in range(100):
    try:
        client = socket.create_connection((host, 6443))
        client.sendall(hello)
        clients.append(client)
    except ConnectionResetError:
        pass
assert clients
print("queued", flush=True)
for client in clients:
    try:
        client.recv(1)
    except OSError:
        pass
print("none hangs", flush=True)
"#;

/// The holder loses its cable. Returns it.
fn unplug_holder(lan: &Lan, clients: &mut [Logged]) -> u8 {
    let holder = lan.holder(&[1, 2, 3]);
    lan.wait_until_known(&others(holder), clients.len() as f64);
    lan.shell(0, &format!("ip link set n{holder} down"));
    clients.iter_mut().for_each(|client| client.wait_for(&["ended"]));
    lan.holder(&others(holder));
    lan.get("/api/v1/namespaces");
    holder
}

/// The holder gets SIGTERM while a client writes. Returns it.
fn stop_holder(lan: &Lan, replicas: &[Logged; 3]) -> u8 {
    let holder = lan.holder(&[1, 2, 3]);
    let mut writer = lan.write();
    writer.wait_for(&["written"]);
    signal(replicas, holder, "-TERM");
    lan.holder(&others(holder));
    std::fs::write(lan.file("enough"), "").unwrap();
    writer.wait_for(&["no request failed"]);
    holder
}

#[test]
#[ignore = "tests/system: needs root"]
fn address_follows_a_ready_replica_and_idle_clients_notice() {
    let Some(lan) = Lan::new("a", "192.168.10.") else { return };
    let mut replicas = lan.start_all();
    let address = lan.ip(VIRTUAL);
    let expected = json!([{
        "addresses": [{"ip": address, "hostname": "virtual-ip"}],
        "notReadyAddresses": [{"ip": lan.ip(1)}, {"ip": lan.ip(2)}, {"ip": lan.ip(3)}],
        "ports": [{"name": "https", "port": 6443, "protocol": "TCP"}],
    }]);
    eventually(|| {
        let endpoints: Value =
            serde_json::from_str(&lan.get("/api/v1/namespaces/default/endpoints/kubernetes")).unwrap();
        if endpoints["subsets"] == expected { Ok(()) } else { Err(endpoints) }
    });

    // A pod, for which the worker translates the address of the service as kube-proxy does.
    let pod = lan.namespace(POD);
    lan.shell(
        WORKER,
        &format!(
            "ip link add pod up type veth peer eth0 netns {pod}; ip address add 10.244.0.1/24 dev pod
             echo 1 >/proc/sys/net/ipv4/ip_forward
             nft 'table ip proxy {{
               chain before {{ type nat hook prerouting priority dstnat; ip daddr 10.0.0.1 tcp dport 443 dnat to {address}:6443; }}
               chain through {{ type filter hook forward priority filter; ct state invalid drop; }}
               chain after {{ type nat hook postrouting priority srcnat; ip saddr 10.244.0.0/24 masquerade; }}
             }}'"
        ),
    );
    lan.shell(POD, "ip address add 10.244.0.2/24 dev eth0; ip link set eth0 up; ip route add default via 10.244.0.1");
    let lost = unplug_holder(&lan, &mut [lan.watch(WORKER, &address, "6443"), lan.watch(POD, "10.0.0.1", "443")]);
    lan.shell(0, &format!("ip link set n{lost} up"));

    // A replica that is heard on the segment, but not by Raft.
    let isolated = lan.holder(&[1, 2, 3]);
    let rules = "type filter hook input priority 0; tcp dport 7001 drop; tcp sport 7001 drop;";
    lan.shell(isolated, &format!("nft 'table inet cut {{ chain in {{ {rules} }}; }}'"));
    lan.holder(&others(isolated));
    lan.shell(isolated, "nft delete table inet cut");

    let frozen = lan.holder(&[1, 2, 3]);
    signal(&replicas, frozen, "-STOP");
    lan.holder(&others(frozen));
    signal(&replicas, frozen, "-CONT");
    for host in [1, 2, 3] {
        eventually(|| run(&mut lan.client(WORKER, ["get", &lan.ip(host), "6443", "/readyz"])));
    }

    let stopped = stop_holder(&lan, &replicas);
    let killed = lan.holder(&others(stopped));
    signal(&replicas, killed, "-KILL");
    // Without a quorum.
    let last = 6 - stopped - killed;
    lan.holder(&[last]);
    assert_has(&lan.get("/api/v1/namespaces?resourceVersion=0"), &["kube-system"]);

    // A replica starts while another has the address, and its certificate is valid for it.
    replicas[usize::from(killed) - 1] = lan.start(killed);
    replicas[usize::from(killed) - 1].wait_for(&["is ready:"]);
    let mut kubectl = lan.on(WORKER);
    kubectl.arg(crate::support::kubectl_program().get_program());
    kubectl.args(["--certificate-authority=pki/ca.crt", "--token=secret", "get", "--raw=/readyz"]);
    eventually(|| run(kubectl.arg(format!("--server=https://{address}:6443"))));
}

#[test]
#[ignore = "tests/system: needs root"]
fn planned_stop_cuts_off_what_does_not_end() {
    let Some(lan) = Lan::new("g", "192.168.10.") else { return };
    let mut replicas = lan.start_all();
    lan.get("/readyz");
    let mut command = lan.on(WORKER);
    let mut backend = Logged::start(command.args(["python3", "-c", BACKEND]), lan.file("backend.log"));
    backend.wait_for(&["listening"]);
    let address = lan.ip(VIRTUAL);
    let path = "/api/v1/nodes/worker:8080/proxy/";
    let addresses = json!([{"type": "InternalIP", "address": lan.ip(WORKER)}]);
    let node = json!({"metadata": {"name": "worker"}, "status": {"addresses": addresses}});
    run(&mut lan.client(WORKER, ["node", &address, "6443", &node.to_string()])).unwrap();
    let mut stream = Logged::start(&mut lan.client(WORKER, ["watch", &address, "6443", path]), lan.file("stream.log"));
    stream.wait_for(&["watching"]);
    let stopped = &mut replicas[usize::from(lan.holder(&[1, 2, 3])) - 1];
    run(Command::new("kill").args(["-TERM", &stopped.id().to_string()])).unwrap();
    stopped.wait_for(&["with requests still in flight"]);
    stopped.wait_for(&["stopping", "SIGTERM"]);
    // Only then does it close its port.
    assert_has(stopped.log().split("SIGTERM").next().unwrap(), &["gave up the virtual IP"]);
    stream.wait_for(&["ended"]);
}

#[test]
#[ignore = "tests/system: needs root"]
fn address_moves_in_ipv6() {
    let Some(lan) = Lan::new("b", "fd00:10::") else { return };
    let replicas = lan.start_all();
    lan.get("/readyz");
    let lost = unplug_holder(&lan, &mut [lan.watch(WORKER, &lan.ip(VIRTUAL), "6443")]);
    lan.shell(0, &format!("ip link set n{lost} up"));
    eventually(|| run(&mut lan.client(WORKER, ["get", &lan.ip(lost), "6443", "/readyz"])));
    // This client has the virtual IP as its own address.
    let mut local = lan.watch(lan.holder(&[1, 2, 3]), &lan.ip(VIRTUAL), "6443");
    stop_holder(&lan, &replicas);
    local.wait_for(&["ended"]);
}

#[test]
#[ignore = "tests/system: needs root"]
fn two_replicas_with_a_witness_lose_either_machine() {
    let Some(lan) = Lan::new("e", "192.168.10.") else { return };
    let mut replicas = [1, 2].map(|host| lan.start_among(host, &[1, 2], &[]));
    replicas.iter_mut().for_each(|replica| replica.wait_for(&["is ready:"]));
    let address = lan.ip(VIRTUAL);
    lan.get("/readyz");
    let admin =
        |arguments: &[&str]| run(lan.on(1).arg(KONTIKI).args(arguments).arg("--kubeconfig=pki/admin.kubeconfig"));
    let token = eventually(|| admin(&["token", "create", "--witness", "-o=json"]));
    let token: Value = serde_json::from_str(&token).unwrap();
    let mut command = lan.on(3);
    command.args([KONTIKI, "serve", "--witness", "--name=w3", "--data-dir=w3", "--peer-address", &lan.socket(3, 7001)]);
    command.args(["--join", &format!("https://{address}:6443"), "--token", token["token"].as_str().unwrap()]);
    let mut witness = Logged::start(&mut command, lan.file("w3.log"));
    witness.wait_for(&["promoted to a voter"]);
    for _ in 0..2 {
        eventually(|| admin(&["status", "--check"]));
        let holder = lan.holder(&[1, 2]);
        let mut client = lan.watch(WORKER, &address, "6443");
        lan.wait_until_known(&[3 - holder], 1.0);
        lan.shell(0, &format!("ip link set n{holder} down"));
        client.wait_for(&["ended"]);
        lan.holder(&[3 - holder]);
        lan.get("/readyz");
        lan.write().wait_for(&["written"]);
        lan.shell(0, &format!("ip link set n{holder} up"));
    }
}

#[test]
#[ignore = "tests/system: needs root"]
fn replica_with_another_port_is_reported() {
    let Some(lan) = Lan::new("f", "192.168.10.") else { return };
    let mut replicas = [lan.start_among(1, &[1, 2], &[]), lan.start_among(2, &[1, 2], &["--secure-port=7443"])];
    for replica in &mut replicas {
        replica.wait_for(&["192.168.10.100:6443", "192.168.10.100:7443", "the same --virtual-ip and --secure-port"]);
    }
    lan.expect_status(1, &["192.168.10.100:6443 on n1; 192.168.10.100:7443 on n2"]);
    lan.expect_ready_endpoints(&[1, 2]);
}

#[test]
#[ignore = "tests/system: needs root"]
fn address_leaves_a_closed_port_and_the_service_falls_back() {
    let Some(lan) = Lan::new("h", "192.168.10.") else { return };
    let _replicas = lan.start_all();
    let first = lan.holder(&[1, 2, 3]);
    // The status is up to a second behind the first holder.
    let line = format!("Virtual IP 192.168.10.100:6443 (owner: n{first};");
    wait_until(&line, || lan.expect_status(1, &[]).contains(&line));
    // The replicas' checks of each other leave no trace, unless a firewall cuts one off.
    assert_has(&lan.get_at(1, "/metrics"), &["tls_handshake_errors_total 0"]);
    let closed = "iifname eth0 tcp dport 6443 drop";
    lan.firewall(first, closed);
    lan.holder(&others(first));
    lan.expect_status(1, &[&format!("can't connect to port 6443 of n{first}")]);
    lan.expect_ready_endpoints(&[VIRTUAL]);

    others(first).into_iter().for_each(|host| lan.firewall(host, closed));
    lan.expect_status(1, &["can't connect to 192.168.10.100:6443"]);
    lan.expect_ready_endpoints(&[1, 2, 3]);
    wait_until("the metric", || lan.get_at(1, "/metrics").contains(r#"virtual_ip_problem{cause="unreachable"} 1"#));

    (1..=3).for_each(|host| drop(lan.shell(host, "nft delete table inet wall")));
    lan.expect_status(1, &[]);
    lan.expect_ready_endpoints(&[VIRTUAL]);
    assert!(!lan.get_at(1, "/metrics").contains(r#""/livez""#), "the replicas' checks are no requests");

    // A switch that drops the heartbeats. Those in the probes still arrive, so the address moves once, and to one replica.
    let holder = lan.holder(&[1, 2, 3]);
    lan.shell(
        0,
        "nft 'table bridge lossy { chain through { type filter hook forward priority 0; ether type 0x88b5 drop; }; }'",
    );
    lan.shell(0, &format!("ip link set n{holder} down"));
    lan.holder(&others(holder));
    lan.shell(0, &format!("ip link set n{holder} up"));
    lan.expect_status(1, &[]);
}

#[test]
#[ignore = "tests/system: needs root"]
fn holder_follows_its_interface_and_notices_a_rival() {
    for (name, prefix) in [("i", "192.168.10."), ("j", "fd00:10::")] {
        let Some(lan) = Lan::new(name, prefix) else { return };
        let mut replica = lan.start_among(1, &[1], &[]);
        lan.get("/readyz");
        // Without traffic, only an announcement changes this entry.
        lan.shell(1, "ip link set eth0 address 02:00:00:00:00:01");
        let neighbour = format!("ip neighbour show {}", lan.ip(VIRTUAL));
        wait_until("an announcement", || lan.shell(WORKER, &neighbour).contains("02:00:00:00:00:01"));

        let own = format!("{}/{}", lan.ip(1), if prefix.contains(':') { "64 nodad" } else { "24" });
        let bridge =
            "ip link add br0 up type bridge; ip link set eth0 master br0; ip address flush dev eth0 scope global";
        lan.shell(1, &format!("{bridge} permanent; ip address add dev br0 {own}"));
        replica.wait_for(&["took the virtual IP", "br0"]);
        lan.get("/readyz");

        lan.shell(2, "ip link set eth0 address 02:00:00:00:00:02");
        lan.add_address(2, VIRTUAL);
        replica.wait_for(&["another machine answers for the virtual IP", "02:00:00:00:00:02"]);
        lan.expect_status(1, &["the machine 02:00:00:00:00:02 answers for it too"]);
        assert_has(&lan.get_at(1, "/metrics"), &["kontiki_virtual_ip_conflicts_total 1"]);
    }
}

/// Only a reset ends a connection within the time limit: the holder's own end of it doesn't pass the pulled cable.
fn lose_holder_of_a_crowd(lan: &Lan) {
    lan.get("/readyz");
    let holder = lan.holder(&[1, 2, 3]);
    let mut command = lan.on(WORKER);
    command.args(["python3", "-c", CROWD, &lan.ip(VIRTUAL), &lan.namespace(0), &format!("n{holder}")]);
    Logged::start(&mut command, lan.file("crowd.log")).wait_for(&["all have ended"]);
}

#[test]
#[ignore = "tests/system: needs root"]
fn connections_made_just_before_the_loss_are_reset() {
    let Some(lan) = Lan::new("k", "192.168.10.") else { return };
    let _replicas = lan.start_all();
    lose_holder_of_a_crowd(&lan);
}

#[test]
#[ignore = "tests/system: needs root"]
fn connections_in_the_accept_queue_of_a_former_holder_are_reset() {
    let Some(lan) = Lan::new("aq", "192.168.10.") else { return };
    let replicas = lan.start_all();
    lan.get("/readyz");
    let holder = lan.holder(&[1, 2, 3]);
    let pid = replicas[usize::from(holder) - 1].id().to_string();
    let mut command = lan.on(WORKER);
    command.args(["python3", "-c", QUEUED, &lan.ip(VIRTUAL), &pid]);
    let mut clients = Logged::start(&mut command, lan.file("queued.log"));
    clients.wait_for(&["queued"]);

    wait_until("the address expires", || !lan.has_address(holder));
    lan.holder(&others(holder));
    signal(&replicas, holder, "-CONT");
    clients.wait_for(&["none hangs"]);
}

#[test]
#[ignore = "tests/system: needs root"]
fn own_kubeconfig_through_the_address_does_not_block_a_rotation() {
    let Some(lan) = Lan::new("ok", "192.168.10.") else { return };
    let _replica = lan.start_among(1, &[1], &[]);
    lan.get("/readyz");
    let admin = |line: &str| run(lan.on(1).arg(KONTIKI).args(line.split(' ')));
    wait_until("the status", || lan.get("/kontiki/status").contains("192.168.10.100:6443"));
    lan.shell(1, "sed 's|server: .*|server: https://192.168.10.100:6443|' pki/admin.kubeconfig >through.conf");
    admin("member list --kubeconfig through.conf").unwrap();

    eventually(|| admin("rotate start ca --kubeconfig pki/admin.kubeconfig"));
    eventually(|| admin("rotate finish --kubeconfig pki/admin.kubeconfig"));
}

#[test]
#[ignore = "tests/system: needs root"]
fn address_leaves_a_holder_that_receives_nothing() {
    let Some(lan) = Lan::new("z", "192.168.10.") else { return };
    let _replicas = lan.start_all();
    let holder = lan.holder(&[1, 2, 3]);
    let rule = format!("type filter hook forward priority 0; oifname n{holder} drop");
    lan.shell(0, &format!("nft 'table bridge wall {{ chain through {{ {rule}; }}; }}'"));
    wait_until("a second holder", || others(holder).into_iter().any(|host| lan.has_address(host)));
    lan.get("/api/v1/namespaces");
    lan.shell(0, "nft delete table bridge wall");
    lan.holder(&[1, 2, 3]);
}

#[test]
#[ignore = "tests/system: needs root"]
fn address_leaves_a_holder_whose_large_answers_are_lost() {
    let Some(lan) = Lan::new("q", "192.168.10.") else { return };
    let _replicas = lan.start_all();
    let holder = lan.holder(&[1, 2, 3]);
    let rule = format!("type filter hook forward priority 0; iifname n{holder} tcp sport 6443 meta length > 1490 drop");
    lan.shell(0, &format!("nft 'table bridge wall {{ chain through {{ {rule}; }}; }}'"));
    lan.holder(&others(holder));
    lan.get("/api/v1/namespaces");
}

#[test]
#[ignore = "tests/system: needs root"]
fn resets_pass_a_strict_firewall() {
    let Some(lan) = Lan::new("l", "192.168.10.") else { return };
    for host in [1, 2, 3] {
        lan.firewall(host, "ct state invalid drop; ct state established accept; tcp flags != syn drop");
        lan.shell(host, "echo 0 >/proc/sys/net/netfilter/nf_conntrack_tcp_loose");
    }
    let _replicas = lan.start_all();
    lose_holder_of_a_crowd(&lan);
}

#[test]
#[ignore = "tests/system: needs root"]
fn address_that_cannot_work_is_an_error() {
    let Some(lan) = Lan::new("c", "192.168.10.") else { return };
    lan.shell(WORKER, "ip address add fd00:10::9/64 dev eth0 nodad");
    lan.shell(2, "ip address add fd00:10::2/64 dev eth0 nodad");
    let start = |name: &str, host: u8, capabilities: &str, address: &str| {
        let mut command = lan.on(host);
        command.args(["setpriv", "--bounding-set", capabilities, KONTIKI, "serve", "--data-dir", name]);
        let port = (6443 + name.len()).to_string();
        Logged::start(command.args(["--secure-port", &port, "--virtual-ip", address]), lan.file(&format!("{name}.log")))
    };
    let mut first = start("a", 1, "-all,+net_admin,+net_raw", "192.168.10.100");
    first.wait_for(&["took the virtual IP"]);
    let refused = [
        (
            "+all",
            "192.168.11.100",
            "is not in any subnet of this machine's Ethernet interfaces (192.168.10.2/24 on eth0",
        ),
        ("+all", "192.168.10.255", "refers to the whole subnet"),
        ("+all", "192.168.10.2", "is in use by this machine"),
        ("+all", "192.168.10.9", "which is not a replica of this cluster"),
        ("+all", "fd00:10::9", "which is not a replica of this cluster"),
        ("+all", "192.168.10.100", "which is not a replica of this cluster"),
        ("-net_raw", "192.168.10.101", "without CAP_NET_RAW"),
        ("-net_admin", "192.168.10.101", "without CAP_NET_ADMIN"),
    ];
    let processes =
        refused.iter().zip(2..).map(|((rights, address, _), length)| start(&"a".repeat(length), 2, rights, address));
    for (mut process, (.., text)) in processes.collect::<Vec<Logged>>().into_iter().zip(refused) {
        process.wait_for(&["--virtual-ip", text]);
        assert!(!process.log().contains("is ready"));
    }
    // No address stays behind.
    drop(first);
    wait_until("the address to expire", || !lan.has_address(1));
}

#[test]
#[ignore = "tests/system: needs root"]
fn balancer_closes_idle_connections_to_a_silent_machine() {
    let Some(lan) = Lan::new("d", "192.168.10.") else { return };
    let _replicas = lan.start_all();
    let servers = [1, 2, 3].map(|host| format!("https://{}", lan.socket(host, 6443))).join(",");
    let mut command = lan.on(WORKER);
    command.args([KONTIKI, "balancer", "--certificate-authority=pki/ca.crt", "--server", &servers]);
    let _balancer = Logged::start(&mut command, lan.file("balancer.log"));
    eventually(|| run(&mut lan.client(WORKER, ["get", "127.0.0.1", "6444", "/readyz"])));
    let mut client = lan.watch(WORKER, "127.0.0.1", "6444");
    let watches = |host: &u8| {
        let metrics = run(&mut lan.client(WORKER, ["get", &lan.ip(*host), "6443", "/metrics"])).unwrap();
        let is_watch = |line: &&str| line.starts_with("apiserver_longrunning_requests") && line.contains("secrets");
        metrics.lines().filter(is_watch).any(|line| line.ends_with(" 1"))
    };
    let serving = [1, 2, 3].into_iter().find(watches).expect("a replica with the watch");
    lan.shell(0, &format!("ip link set n{serving} down"));
    client.wait_for(&["ended"]);
}

#[test]
#[ignore = "tests/system: needs root"]
fn balancer_closes_idle_connections_after_a_power_cut_of_all() {
    let Some(lan) = Lan::new("p", "192.168.10.") else { return };
    let replica = lan.start_among(1, &[1], &[]);
    let mut command = lan.on(WORKER);
    command.args([KONTIKI, "balancer", "--certificate-authority=pki/ca.crt", "--server=https://192.168.10.1:6443"]);
    let _balancer = Logged::start(&mut command, lan.file("balancer.log"));
    eventually(|| run(&mut lan.client(WORKER, ["get", "127.0.0.1", "6444", "/readyz"])));
    let mut client = lan.watch(WORKER, "127.0.0.1", "6444");
    // A new namespace knows no connections.
    lan.shell(0, "ip link delete n1");
    drop(replica);
    for verb in ["delete", "add"] {
        run(Command::new("ip").args(["netns", verb, &lan.namespace(1)])).unwrap();
    }
    lan.plug(1);
    let _replica = lan.start_among(1, &[1], &[]);
    client.wait_for(&["ended"]);
}

#[test]
#[ignore = "tests/system: needs root"]
fn own_address_survives_a_stop_after_it_was_renewed() {
    let Some(lan) = Lan::new("own", "192.168.10.") else { return };
    let replicas = lan.start_all();
    let holder = lan.holder(&[1, 2, 3]);
    let own = format!("{}/24", lan.ip(holder));
    // As a DHCP client does. An address with the prefix of the subnet would now be the primary one.
    let promote = "/proc/sys/net/ipv4/conf/eth0/promote_secondaries";
    lan.shell(
        holder,
        &format!("echo 1 >{promote}; ip address del {own} dev eth0; ip address add {own} dev eth0; echo 0 >{promote}"),
    );
    assert_has(&lan.shell(holder, &format!("ip route get {}", lan.ip(WORKER))), &[&format!("src {} ", lan.ip(holder))]);
    signal(&replicas, holder, "-TERM");
    lan.holder(&others(holder));
    assert_has(&lan.shell(holder, "ip -brief address"), &[&own]);
}

#[test]
#[ignore = "tests/system: needs root"]
fn member_with_data_serves_whatever_is_wrong_with_the_address() {
    let Some(lan) = Lan::new("m", "192.168.10.") else { return };
    let start = |flags: &str| {
        let mut command = lan.on(1);
        command
            .args([KONTIKI, "serve", "--pki-dir=pki", "--token-auth-file=tokens", "--data-dir=n1"])
            .args(flags.split(' '));
        let mut replica = Logged::start(&mut command, lan.file("n1.log"));
        replica.wait_for(&["is ready:"]);
        replica
    };
    drop(start("--advertise-address=192.168.10.1"));
    lan.add_address(2, VIRTUAL);
    for (flags, problem) in [
        ("--virtual-ip=192.168.11.100", "is not in any subnet"),
        ("--virtual-ip=192.168.10.100 --virtual-ip-interface=eth7", "eth7 is not an Ethernet interface"),
    ] {
        let _replica = start(flags);
        lan.expect_status(1, &[problem]);
    }
    let replica = start("--virtual-ip=192.168.10.100");
    lan.expect_status(1, &["192.168.10.100 is in use by"]);
    assert!(!lan.has_address(1));
    lan.shell(2, "ip address flush dev eth0");
    lan.get("/readyz");

    // A stranger gets the address while the switch is off.
    lan.shell(0, "ip link set n1 down");
    lan.expect_status(1, &["eth0 has no carrier"]);
    lan.add_address(2, VIRTUAL);
    lan.shell(0, "ip link set n1 up");
    lan.expect_status(1, &["192.168.10.100 is in use by"]);
    lan.shell(2, "ip address flush dev eth0");
    lan.get("/readyz");

    // A stranger gets the address during a quick restart.
    drop(replica);
    lan.add_address(2, VIRTUAL);
    let _replica = start("--virtual-ip=192.168.10.100");
    lan.expect_status(1, &["192.168.10.100 is in use by"]);
}

#[test]
#[ignore = "tests/system: needs root"]
fn hosts_without_a_subnet_have_an_address_of_each_family() {
    let Some(lan) = Lan::new("n", "192.168.10.") else { return };
    lan.shell(WORKER, "ip address add fd00:10::9/64 dev eth0 nodad");
    for host in [1, 2, 3] {
        lan.shell(
            host,
            &format!(
                "ip address flush dev eth0 scope global; echo 1 >/proc/sys/net/ipv4/conf/all/arp_ignore
                 ip address add 192.168.10.{host}/32 dev eth0; ip route add 192.168.10.0/24 dev eth0
                 ip address add fd00:10::{host}/128 dev eth0 nodad; ip route add fd00:10::/64 dev eth0"
            ),
        );
    }
    let flags = ["--virtual-ip=192.168.10.100,fd00:10::100", "--virtual-ip-interface=eth0"];
    let _replicas = [1, 2, 3].map(|host| lan.start_among(host, &[1, 2, 3], &flags[..1 + usize::from(host == 1)]));
    let get_both = || {
        lan.get("/readyz");
        eventually(|| run(&mut lan.client(WORKER, ["get", "fd00:10::100", "6443", "/readyz"])));
    };
    get_both();
    assert_has(&lan.expect_status(1, &[]), &["Virtual IP 192.168.10.100:6443", "Virtual IP [fd00:10::100]:6443"]);
    // Neither can be taken for the node's own.
    let holder = lan.holder(&[1, 2, 3]);
    assert!(!lan.shell(holder, "ip -brief address show eth0; ip route; ip -6 route").contains("100"));

    let own = "fd00:10::2/128 dev eth0 nodad";
    lan.shell(2, &format!("ip address delete {own}"));
    wait_until("the status to blame only the lost address", || {
        let status = lan.expect_status(1, &["eth0 has lost the address fd00:10::2"]);
        let standbys = status.lines().filter_map(|line| line.split_once("standby: ")).find(|it| it.0.contains("fd00"));
        !status.contains("firewall") && !standbys.unwrap().1.contains("n2")
    });
    lan.shell(2, &format!("ip address add {own}"));
    lan.expect_status(1, &[]);

    lan.shell(0, &format!("ip link set n{} down", lan.holder(&[1, 2, 3])));
    get_both();
}

#[test]
#[ignore = "tests/system: needs root"]
fn address_avoids_wrong_clocks_but_always_has_an_owner() {
    const DAY: i64 = 24 * 3600;
    let Some(lan) = Lan::new("clock", "192.168.10.") else { return };
    let clocks = [1, 2, 3].map(|host| Clock::new(lan.dir.path(), &format!("n{host}"), 0));
    let clock = |host: u8| &clocks[usize::from(host) - 1];
    let start = |host: u8| {
        let mut command = lan.serve_command(host, &[1, 2, 3], &[]);
        Logged::start(command.envs(clock(host).environment.clone()), lan.file(&format!("n{host}.log")))
    };
    let replicas = [1, 2, 3].map(start);
    lan.expect_status(1, &[]);
    wait_until("the replicas agree on the time", || {
        lan.get("/apis/coordination.k8s.io/v1/leases").matches("\"kontiki.io/cluster-time\"").count() == 3
    });

    let first = lan.holder(&[1, 2, 3]);
    clock(first).shift(DAY);
    let second = lan.holder(&others(first));
    let third = 6 - first - second;
    lan.expect_status(1, &[&format!("the clock of n{first} is"), &format!("(owner: n{second}; standby: n{third})")]);

    // After a power cut, the majority has no batteries.
    drop(replicas);
    [first, second].into_iter().for_each(|host| clock(host).shift(-200 * DAY));
    let _wrong = [first, second].map(start);
    lan.holder(&[first, second]);
    let right = start(third);
    lan.holder(&[third]);
    lan.expect_status(1, &[&format!("(owner: n{third}; standby: none)")]);
    let mut ok_to_stop = lan.on(1);
    ok_to_stop.env("XDG_CACHE_HOME", lan.dir.path());
    ok_to_stop.args([KONTIKI, "ok-to-stop", &format!("n{third}"), "--kubeconfig=pki/admin.kubeconfig"]);
    assert_has(&run(&mut ok_to_stop).unwrap_err(), &["it is not safe to stop", "api-address"]);

    drop(right);
    lan.holder(&[first, second]);
    clock(second).shift(0);
    lan.holder(&[second]);
}

#[test]
#[ignore = "tests/system: needs root"]
fn check_right_after_a_restart_does_not_blame_the_network() {
    let Some(lan) = Lan::new("start", "192.168.10.") else { return };
    let mut replicas = lan.start_all();
    for host in [1, 2, 3] {
        lan.expect_status(1, &[]);
        signal(&replicas, host, "-TERM");
        let replica = &mut replicas[usize::from(host) - 1];
        replica.process.wait();
        *replica = lan.start(host);
        replica.wait_for(&["is ready:"]);

        let mut command = lan.on(host);
        command.env("XDG_CACHE_HOME", lan.dir.path());
        let output =
            command.args([KONTIKI, "status", "--check", "--kubeconfig=pki/admin.kubeconfig"]).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(!text.contains("Warning: the virtual IP") && !text.contains("Critical: the virtual IP"), "{text}");
    }
}

#[test]
#[ignore = "tests/system: needs root"]
fn member_without_its_port_votes_but_is_no_standby() {
    let Some(lan) = Lan::new("r", "192.168.10.") else { return };
    let [_first, second, third] = lan.start_all();
    lan.expect_status(1, &[]);
    drop(second);
    let mut command = lan.on(2);
    command.args(["python3", "-c", &BACKEND.replace("8080", "6443").replace("server.accept()", "time.sleep(3600)")]);
    let mut squatter = Logged::start(&mut command, lan.file("squatter.log"));
    squatter.wait_for(&["listening"]);
    let _second = lan.start(2);
    drop(third);
    let texts = ["n2 only votes", "Start or restart n3", "(owner: n1; standby: none)", "The cluster tolerates no"];
    assert!(!lan.expect_status(1, &texts).contains("heartbeats"));
}

#[test]
#[ignore = "tests/system: needs root"]
fn clone_leaves_the_address_to_its_original_until_told_otherwise() {
    let Some(lan) = Lan::new("o", "192.168.10.") else { return };
    let start = |host: u8| {
        let mut command = lan.on(host);
        command.args([KONTIKI, "serve", "--pki-dir=pki", "--token-auth-file=tokens", "--virtual-ip=192.168.10.100"]);
        Logged::start(command.arg(format!("--data-dir=n{host}")), lan.file(&format!("n{host}.log")))
    };
    let record = |host: u8| std::fs::read_to_string(lan.file(&format!("n{host}/virtual-ip.json"))).unwrap_or_default();
    let original = start(1);
    wait_until("the record of the original", || record(1).contains(r#""hasHeld": true"#));
    drop(original);
    lan.shell(1, "cp -a n1 n2");
    let original = start(1);
    lan.get("/readyz");
    let clone = start(2);
    wait_until("the record of the clone", || record(2).contains(r#""original": ["#));
    drop((original, clone));

    let clone = start(2);
    lan.expect_status(2, &["this replica is a copy", "virtual-ip.json", "standby: none"]);
    drop(clone);
    lan.shell(2, "rm n2/virtual-ip.json");
    let _clone = start(2);
    lan.holder(&[2]);
    // The original knows itself, although the clone has run for longer.
    lan.shell(1, r#"sed -i 's/"secs": [0-9]*/"secs": 0/' n1/virtual-ip.json"#);
    start(1).wait_for(&["a copy of this cluster holds the virtual IP"]);
}

/// `tests/nightly virtual-ip` runs 200 seeds.
#[test]
#[ignore = "tests/system: needs root"]
fn drill_passes_with_its_first_seeds() {
    if !rustix::process::geteuid().is_root() {
        return skip::skip("network namespaces need root");
    }
    let drill = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scenarios/virtual-ip/drill.py");
    assert!(Command::new("python3").args(["-B", drill, KONTIKI, "0..3"]).status().unwrap().success());
}
