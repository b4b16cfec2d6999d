use super::*;

fn address(facts: &Facts, cluster: &[&str]) -> String {
    let hints = AddressHints { cluster: cluster.iter().copied().map(ip).collect(), ..AddressHints::default() };
    choose_address(facts, &hints).map_or_else(|problem| problem.to_string(), |address| address.ip.to_string())
}

fn ranges(facts: &Facts) -> String {
    let Ranges { pods, services } = choose_ranges(facts, None, None, &[]).unwrap();
    format!("{pods} {services}")
}

#[test]
fn a_crowded_host_uses_its_shared_network() {
    let facts = crowded();
    for cluster in [&[][..], &["192.168.10.2"], &["192.168.10.100"], &["10.112.0.9"], &["203.0.113.1"]] {
        assert_eq!(address(&facts, cluster), "192.168.10.1", "{cluster:?}");
    }
    assert_eq!(ranges(&facts), "10.244.0.0/16 10.113.0.0/16");
}

#[test]
fn the_cluster_outranks_the_default_route() {
    let mut facts = ordinary();
    add_address(&mut facts, "br-lan", "172.16.0.100/24");
    add_address(&mut facts, "br-lan", "172.16.0.1/24");
    add_address(&mut facts, "wg0", "10.8.0.2/32");
    add_route(&mut facts, "wg0", "10.8.0.0/24");

    assert_eq!(address(&facts, &[]), "192.168.10.1");
    assert_eq!(address(&facts, &["10.8.0.1"]), "10.8.0.2");
    let hints = AddressHints { virtual_ip: Some(ip("172.16.0.100")), ..AddressHints::default() };
    assert_eq!(choose_address(&facts, &hints).unwrap().ip, ip("172.16.0.1"));
}

#[test]
fn only_a_real_ambiguity_needs_the_flag() {
    assert_eq!(address(&Facts::ordinary("n1", "10.0.2.15/24"), &[]), "10.0.2.15");

    let mut offline = ordinary();
    offline.network.routes.clear();
    for (mut facts, expected) in [(Facts::ordinary("n1", "203.0.113.5/24"), "203.0.113.5"), (offline, "192.168.10.1")] {
        add_address(&mut facts, "docker0", "172.17.0.1/16");
        add_address(&mut facts, "br-0123456789ab", "172.18.0.1/16");
        add_address(&mut facts, "idrac", "169.254.0.2/16");
        assert_eq!(address(&facts, &[]), expected);

        add_address(&mut facts, "eth1", "10.1.0.5/24");
        let error = address(&facts, &[]);
        assert!(error.contains("10.1.0.5/24 on eth1") && error.contains("--address"), "{error}");
    }
}

#[test]
fn a_requested_address_must_be_local() {
    let request =
        |text| choose_address(&crowded(), &AddressHints { requested: Some(ip(text)), ..AddressHints::default() });
    assert!(request("10.0.2.15").unwrap().is_dynamic);
    assert!(request("192.168.10.44").unwrap_err().message.contains("192.168.10.1/24 on eth1"));
    assert!(request("127.0.0.1").is_err());
}

#[test]
fn ranges_give_way_to_local_networks() {
    let mut facts = Facts::ordinary("n1", "10.0.0.21/24");
    assert_eq!(ranges(&facts), "10.244.0.0/16 10.96.0.0/16");
    assert_eq!(
        choose_ranges(&facts, None, Some(net("10.244.8.0/24")), &[ip("10.245.0.1")]).unwrap().pods,
        net("10.246.0.0/16")
    );

    facts.network.name_servers.push(ip("10.96.0.10"));
    assert_eq!(ranges(&facts), "10.244.0.0/16 10.97.0.0/16");
    add_route(&mut facts, "tun0", "10.0.0.0/8");
    assert_eq!(ranges(&facts), "172.30.0.0/16 172.29.0.0/16");
    add_route(&mut facts, "tun0", "172.16.0.0/12");
    assert_eq!(ranges(&facts), "198.18.0.0/16 198.19.0.0/16");
    add_route(&mut facts, "tun0", "198.18.0.0/15");
    assert!(choose_ranges(&facts, None, None, &[]).unwrap_err().fix.contains("--pod-range"));
}

#[test]
fn chosen_ranges_overlap_no_route_and_pass_the_checks() {
    for seed in 0..300 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut facts = ordinary();
        for _ in 0..random.random_range(0..12) {
            let [first, second] = [[10, 96], [10, 244], [172, 28]][random.random_range(0..3)];
            let network = format!("{first}.{}.7.7/{}", second + random.random_range(0..3), random.random_range(8..=32));
            add_route(&mut facts, "tun0", &net(&network).trunc().to_string());
        }

        let ranges = choose_ranges(&facts, None, None, &[]).unwrap();
        assert_ne!(ranges.pods, ranges.services);
        for route in facts.network.routes.iter().skip(1).map(|route| route.destination) {
            for range in [ranges.pods, ranges.services] {
                assert!(route.broadcast() < range.network() || range.broadcast() < route.network(), "seed {seed}");
            }
        }
        assert_eq!(check(&facts, &Intent { ranges: Some(ranges), ..joining(Role::Worker) }), [], "seed {seed}");
    }
}
