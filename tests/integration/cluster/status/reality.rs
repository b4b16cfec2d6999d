//! The status against reality. Each seed damages a real cluster, asks the status, and then does what that has answered with
//! yes. The judge is a client from before the damage, which knows nothing of the checks.
//!
//! `STATUS_SEEDS=0..300` runs more seeds. A seed fixes the accidents, but not the timing of the replicas.

use std::fs;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;
use serde_json::{Value, json};

use super::damage::{self, FLAGS, Machine};
use super::{answers, encryption, files, status, status_with};
use crate::auth::clocks::Clock;
use crate::support::logged::{Replica, kontiki, run};
use crate::support::{Client, Cluster, eventually};

const DAY: i64 = 24 * 3600;
const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const THREADS: usize = 4;
/// The status has this long to learn of any damage.
const MINUTE: Duration = Duration::from_secs(60);
/// Flags that name files in `etc`, the files of which these are copies, and their names.
const OWN_FILES: [(&str, &str, &str); 5] = [
    ("tls-cert-file", "data/pki/apiserver.crt", "serving.crt"),
    ("tls-private-key-file", "data/pki/apiserver.key", "serving.key"),
    ("client-ca-file", "etc/pki/ca.crt", "clients.pem"),
    ("service-account-signing-key-file", "etc/pki/sa.key", "tokens.key"),
    ("service-account-key-file", "etc/pki/sa.pub", "tokens.pub"),
];

fn copy(from: &Path, to: &Path) {
    for path in files(from) {
        let copy = to.join(path.strip_prefix(from).unwrap());
        fs::create_dir_all(copy.parent().unwrap()).unwrap();
        fs::copy(path, copy).unwrap();
    }
}

/// Writes the files of `etc` that all machines of a cluster share. Its secrets consist of this letter.
fn make_template(root: &Path, letter: char) {
    let etc = root.join("etc");
    run(kontiki().args(["pki", "init", "--pki-dir"]).arg(etc.join("pki"))).unwrap();
    let configuration =
        |kind: &str, rest: &str| format!("apiVersion: apiserver.config.k8s.io/v1\nkind: {kind}\n{rest}\n");
    for (name, text) in [
        ("tokens.csv", format!("token-{letter},robot,1,system:masters\n")),
        ("backup.key", format!("{}A=", letter.to_string().repeat(42))),
        ("encryption.yaml", encryption(&[("one", letter)])),
        ("audit.yaml", "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: None}]\n".into()),
        ("authentication.yaml", configuration("AuthenticationConfiguration", "anonymous: {enabled: true}")),
        ("authorization.yaml", configuration("AuthorizationConfiguration", "authorizers: [{type: RBAC, name: rbac}]")),
        ("admission.yaml", configuration("AdmissionConfiguration", "plugins: []")),
    ] {
        fs::write(etc.join(name), text).unwrap();
    }
}

#[derive(Debug)]
struct Ahead(i64);

impl TimeProvider for Ahead {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs().saturating_add_signed(self.0))))
    }
}

struct Site {
    cluster: Cluster,
    machines: Vec<Machine>,
    /// Each with how far it is ahead, in seconds.
    clocks: Vec<(Clock, i64)>,
    /// With a certificate, a token of a service account, and a static token.
    clients: Vec<Client>,
    /// Clients with a short certificate, and its lifetime in seconds.
    guests: Vec<(Client, i64)>,
    story: Vec<String>,
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.story.join("\n"));
        }
    }
}

impl Site {
    /// A cluster with a past: it has been restarted with a new key, and with more flags if `has_own_files`.
    fn start(templates: &Path, has_own_files: bool) -> Site {
        let mut cluster = Cluster::new(3, &[]).proxied();
        let dir = cluster.dir.path().to_owned();
        let mut machines = Vec::new();
        let mut clocks = Vec::new();
        copy(&templates.join("own/etc/pki"), &cluster.pki());
        for index in cluster.all() {
            let root = dir.join(format!("m{index}"));
            let clock = Clock::new(&dir, &format!("m{index}"), 0);
            copy(&templates.join("own"), &root);
            let mut flags = String::new();
            for (flag, name) in [
                ("pki-dir", "etc/pki"),
                ("token-auth-file", "etc/tokens.csv"),
                ("encryption-provider-config", "etc/encryption.yaml"),
                ("audit-policy-file", "etc/audit.yaml"),
                ("audit-log-path", "log/audit.log"),
                ("authentication-config", "etc/authentication.yaml"),
                ("authorization-config", "etc/authorization.yaml"),
                ("admission-control-config-file", "etc/admission.yaml"),
                ("snapshot-dir", "../backup"),
                ("snapshot-encryption-key-file", "etc/backup.key"),
            ] {
                let path = name.strip_prefix("../").map_or(root.join(name), |shared| dir.join(shared));
                flags += &format!("{flag}: {}\n", path.display());
            }
            // All but --pki-dir.
            for flag in cluster.flags[index].drain(..).skip(1) {
                flags += &format!("{}\n", flag[2..].replacen('=', ": ", 1));
            }
            fs::write(root.join(FLAGS), flags).unwrap();
            cluster.flags[index].push(format!("--config={}", root.join(FLAGS).display()));
            cluster.replicas[index].dir = root.join("data");
            cluster.replicas[index].environment = clock.environment.clone();
            let earlier = dir.join(format!("earlier{index}"));
            let neighbour = dir.join(format!("m{}", (index + 1) % 3));
            machines.push(Machine { root, earlier, neighbour, stranger: templates.join("stranger") });
            clocks.push((clock, 0));
        }
        let cluster = cluster.launch();
        let mut site = Site { cluster, machines, clocks, clients: Vec::new(), guests: Vec::new(), story: Vec::new() };
        let admin = site.cluster.client(0);
        let accounts = "/api/v1/namespaces/default/serviceaccounts";
        admin.create(SECRETS, "old", json!({"stringData": {"key": "old"}}));
        admin.create(accounts, "pod", json!({}));
        let binding = json!({
            "subjects": [{"kind": "ServiceAccount", "name": "pod", "namespace": "default"}],
            "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        });
        admin.create("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", "pod", binding);
        let token =
            admin.post(&format!("{accounts}/pod/token"), &json!({"spec": {"expirationSeconds": 3650 * DAY}})).json();
        site.clients = vec![admin.with_token(token["status"]["token"].as_str().unwrap()), admin.with_token("token-B")];
        site.clients.push(site.issue("node", 365));

        site.cluster.all().for_each(|index| site.cluster.kill(index));
        for Machine { root, earlier, .. } in &site.machines {
            copy(root, earlier);
            fs::write(root.join("etc/encryption.yaml"), encryption(&[("two", 'C'), ("one", 'B')])).unwrap();
            let mut flags = fs::read_to_string(root.join(FLAGS)).unwrap();
            for (flag, from, name) in OWN_FILES {
                if has_own_files {
                    fs::copy(root.join(from), root.join("etc").join(name)).unwrap();
                    flags += &format!("{flag}: {}\n", root.join("etc").join(name).display());
                }
            }
            fs::write(root.join(FLAGS), flags).unwrap();
        }
        site.start_all();
        site.cluster.all().for_each(|index| site.expect_service(index, 0));
        site
    }

    fn issue(&self, name: &str, days: u32) -> Client {
        let file = self.cluster.dir.path().join(name);
        let lifetime = format!("--ttl={}h", days * 24);
        let mut command = kontiki();
        command
            .args(["kubeconfig", "user", name, "--group=system:masters", &lifetime, "--pki-dir"])
            .arg(self.cluster.pki());
        run(command.arg("--file").arg(&file)).unwrap();
        Client::of(&file)
    }

    fn start_all(&mut self) {
        self.cluster.all().for_each(|index| self.cluster.spawn(index));
        self.cluster.all().for_each(|index| self.cluster.process(index).wait_for(&["is ready:"]));
    }

    /// Each client reads the old Secret and writes a new one, on a new connection.
    #[track_caller]
    fn expect_service(&self, index: usize, ahead: i64) {
        for (number, client) in self.clients.iter().enumerate() {
            eventually(|| {
                let client = client.at(self.cluster.replicas[index].port).with_clock(Ahead(ahead));
                let ask = |method, path: &str, body| match client.try_ask(method, &format!("{path}?timeout=5s"), &body)
                {
                    Ok(answer) if answer.is_ok() => Ok(answer.value()),
                    Ok(answer) => Err(format!("client {number} at replica {index}: {}", answer.text())),
                    Err(error) => Err(format!("client {number} at replica {index}: {error:#}")),
                };
                assert_eq!(ask("GET", &format!("{SECRETS}/old"), Value::Null)?["data"]["key"], "b2xk");
                ask("POST", SECRETS, json!({"metadata": {"generateName": "new-"}}))
            });
        }
    }

    fn damage(&mut self, rng: &mut StdRng) {
        let mut victims: Vec<usize> = self.cluster.all().collect();
        victims.shuffle(rng);
        victims.truncate(*[1, 1, 2, 3].choose(rng).unwrap());
        let machines = victims.iter().map(|index| &self.machines[*index]).collect::<Vec<_>>();
        let first = victims[0];
        let told = match rng.random_range(0..40) {
            0..27 => damage::to_a_file(&machines, rng),
            27..32 => damage::to_a_setting(&machines, rng),
            32..36 => {
                // No replica can know that all clocks are behind.
                let shifts = [30, 600, 70 * DAY, 320 * DAY, 800 * DAY, -600, -800 * DAY];
                let ahead = *shifts[..if victims.len() < 3 { 7 } else { 5 }].choose(rng).unwrap();
                victims.iter().for_each(|index| self.shift(*index, ahead));
                format!("the clocks of {victims:?} moved by {ahead} s")
            }
            36 => {
                let days = rng.random_range(1..59);
                let client = self.issue("guest", days);
                drop(client.at(self.cluster.replicas[first].port).try_get("/version"));
                self.guests.push((client, i64::from(days) * DAY));
                format!("a client with a short certificate came to {first}")
            }
            37 => {
                self.cluster.network().refuse_new_connections(Some(first));
                format!("{first} got a firewall")
            }
            38 => {
                self.cluster.network().isolate(Some(first));
                format!("{first} was isolated")
            }
            _ => {
                self.cluster.signal(first, "-STOP");
                format!("{first} froze")
            }
        };
        self.story.push(told);
    }

    /// Expects service for the guests too. The status promises nothing to one whose certificate has already expired on all clocks.
    fn admit_guests(&mut self) {
        let elapsed = self.clocks.iter().map(|(_, ahead)| *ahead).min().unwrap();
        let valid = self.guests.drain(..).filter(|(_, lifetime)| *lifetime > elapsed);
        self.clients.extend(valid.map(|(client, _)| client));
    }

    fn shift(&mut self, index: usize, seconds: i64) {
        let (clock, ahead) = &mut self.clocks[index];
        *ahead += seconds;
        clock.shift(*ahead);
    }

    /// What replicas do by themselves within a minute.
    fn reload(&self) {
        // One may have ended, but not its process id, because nobody has waited for it.
        self.cluster.all().for_each(|index| self.cluster.signal(index, "-HUP"));
    }

    /// The status a minute after now, or as soon as all its evidence is newer than now. A status that fails says no yes.
    fn ask(&self) -> Option<Value> {
        let began = Instant::now();
        eventually(|| {
            let waited = began.elapsed();
            let status = status(&self.cluster).ok();
            let is_new =
                |member: &Value| member["checkedSecondsAgo"].as_f64().is_none_or(|age| age < waited.as_secs_f64());
            let is_settled =
                status.as_ref().is_none_or(|status| status["replicas"].as_array().unwrap().iter().all(is_new));
            if is_settled || waited > MINUTE { Ok(status) } else { Err("the checks are older than the damage") }
        })
    }
}

/// Returns the answers that were yes, and so were tried.
fn play(seed: u64, templates: &Path) -> [bool; 3] {
    let rng = &mut StdRng::seed_from_u64(seed);
    let mut site = Site::start(templates, rng.random());
    status_with(&site.cluster, |status| matches!(answers(status), ["yes", "yes", _, "yes"]));
    if seed.is_multiple_of(10) {
        status_with(&site.cluster, |status| {
            status["restore"]["verifiedSecondsAgo"].is_u64() && answers(status) == ["yes", "yes", "no", "yes"]
        });
    } else {
        (0..rng.random_range(1..=2)).for_each(|_| site.damage(rng));
        site.admit_guests();
    }
    if rng.random() {
        site.story.push("all reloaded".into());
        site.reload();
    }
    let Some(status) = site.ask() else { return [false; 3] };
    let [machine, power, _, days] = answers(&status).map(|answer| answer == "yes");
    println!("seed {seed}: {:?} after {}", answers(&status), site.story.join("; "));
    site.story.push(format!("seed {seed}: {}\n{}", status["survives"], status["findings"]));

    // Either of the first two would leave another cluster than the one of which the status has spoken.
    let (days, machine) =
        if days && machine { if rng.random() { (true, false) } else { (false, true) } } else { (days, machine) };
    let mut running: Vec<usize> = site.cluster.all().collect();
    if days {
        site.story.push("59 days passed".into());
        site.cluster.all().for_each(|index| site.shift(index, 59 * DAY));
        site.reload();
        site.cluster.network().break_connections();
        running.iter().for_each(|index| site.expect_service(*index, 59 * DAY));
        return [false, false, true];
    }
    if machine {
        let lost = running.remove(rng.random_range(0..3));
        site.story.push(format!("{lost} was lost"));
        site.cluster.kill(lost);
        site.cluster.network().break_connections();
        running.iter().for_each(|index| site.expect_service(*index, 0));
    }
    // The first start may make something that the second one can't use.
    for _ in 0..if power { 2 } else { 0 } {
        site.story.push("the power was cut".into());
        running.iter().for_each(|index| site.cluster.kill(*index));
        site.start_all();
        running = site.cluster.all().collect();
        running.iter().for_each(|index| site.expect_service(*index, 0));
    }
    [machine, power, false]
}

#[test]
fn no_yes_of_the_status_is_false() {
    let seeds = std::env::var("STATUS_SEEDS").unwrap_or_else(|_| "0..8".into());
    let (first, end) = seeds.split_once("..").expect("STATUS_SEEDS=0..300");
    let seeds = Mutex::new(first.parse::<u64>().unwrap()..end.parse().unwrap());
    let templates = tempfile::tempdir().unwrap();
    let stranger = templates.path().join("stranger");
    make_template(&templates.path().join("own"), 'B');
    make_template(&stranger, 'D');
    let replica = Replica::new(&stranger, "data");
    let flags = ["pki-dir=etc/pki", "encryption-provider-config=etc/encryption.yaml"];
    let flags = flags.map(|flag| format!("--{}", flag.replace('=', &format!("={}/", stranger.display()))));
    drop(replica.start(&flags.each_ref().map(String::as_str)));
    for (_, from, name) in OWN_FILES {
        fs::copy(stranger.join(from), stranger.join("etc").join(name)).unwrap();
    }

    let outcomes = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                while let Some(seed) = { seeds.lock().unwrap().next() } {
                    let outcome = std::panic::catch_unwind(|| play(seed, templates.path())).ok();
                    outcomes.lock().unwrap().push((seed, outcome));
                }
            });
        }
    });
    let outcomes = outcomes.into_inner().unwrap();
    let tried = [0, 1, 2].map(|event| outcomes.iter().filter(|(_, tried)| tried.is_some_and(|it| it[event])).count());
    println!("{} seeds. Tried: {tried:?} losses of a machine, power cuts and jumps in time", outcomes.len());
    let failed: Vec<u64> = outcomes.iter().filter(|(_, outcome)| outcome.is_none()).map(|(seed, _)| *seed).collect();
    assert!(failed.is_empty(), "seeds that failed: {failed:?}");
    assert!(tried.iter().any(|count| *count > 0), "the status has said no yes");
}
