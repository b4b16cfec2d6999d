//! The caches of a small replica, under ever new credentials.

use std::ops::Range;
use std::sync::Arc;

use http::Request;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::footprint::at_once;
use crate::support::logged::{Logged, Replica};
use crate::support::{Client, https, wait_until};

/// The budget for tokens, and that for webhook answers, with `--memory-limit=96M`.
const BUDGET_BYTES: u64 = 96_000_000 / 64;
const ANSWER_RESERVE_BYTES: u64 = 512 << 10;
/// The length of the groups and extras of each user.
const USER_BYTES: usize = 40_000;

fn cache_metric(client: &Client, metric: &str, cache: &str) -> u64 {
    client.metric(&format!("kontiki_cache_{metric}{{cache=\"{cache}\"}}")).unwrap() as u64
}

/// Accepts every token as a user of [`USER_BYTES`].
fn authenticate(request: &Request<Value>) -> Option<String> {
    let review = request.body();
    let names: Vec<String> = (0..USER_BYTES / 200).map(|number| format!("{number:0100}")).collect();
    let user = json!({"username": review["spec"]["token"], "groups": names, "extra": {"scopes": names}});
    let status = json!({"authenticated": true, "user": user});
    Some(json!({"kind": "TokenReview", "apiVersion": review["apiVersion"], "status": status}).to_string())
}

/// A replica with an authentication webhook.
struct Site {
    client: Client,
    webhook: Arc<https::Server>,
    _process: Logged,
    _runtime: Runtime,
    _dir: TempDir,
}

impl Site {
    /// The *ballast* is memory that the replica can't free: the UID of a static user.
    fn start(answer_ttl: &str, ballast_bytes: usize) -> Site {
        let dir = tempfile::tempdir().unwrap();
        let runtime = Runtime::new().unwrap();
        let webhook = runtime.block_on(https::Server::start(authenticate));
        let kubeconfig = json!({
            "kind": "Config", "apiVersion": "v1", "current-context": "hook",
            "contexts": [{"name": "hook", "context": {"cluster": "hook", "user": "hook"}}],
            "clusters": [{"name": "hook", "cluster": {"server": webhook.url(), "certificate-authority": "hook.crt"}}],
            "users": [{"name": "hook", "user": {}}],
        });
        let path = dir.path().join("hook.kubeconfig");
        std::fs::write(&path, kubeconfig.to_string()).unwrap();
        std::fs::write(dir.path().join("hook.crt"), &webhook.authority).unwrap();
        let tokens = dir.path().join("tokens.csv");
        std::fs::write(&tokens, format!("unused,ballast,u{}\n", "0".repeat(ballast_bytes))).unwrap();

        let replica = Replica::new(dir.path(), "n1");
        let process = replica.start(&[
            "--memory-limit=96M",
            &format!("--token-auth-file={}", tokens.display()),
            &format!("--authentication-token-webhook-config-file={}", path.display()),
            &format!("--authentication-token-webhook-cache-ttl={answer_ttl}"),
        ]);
        Site { client: replica.client(), webhook, _process: process, _runtime: runtime, _dir: dir }
    }

    /// Reviews a token for each number.
    fn review(&self, numbers: Range<usize>) {
        for token in numbers.map(|number| format!("token-{number}")) {
            let review =
                self.client.post("/apis/authentication.k8s.io/v1/tokenreviews", &json!({"spec": {"token": token}}));
            assert_eq!(review.json()["status"]["user"]["username"], token);
        }
    }
}

/// Sends requests with 240 new tokens of [`USER_BYTES`], which would fill the cache's budget six times.
fn check_budget_and_expiry(site: &Site, cache: &str, new_token: impl Fn() -> String + Sync) {
    let bytes = || cache_metric(&site.client, "bytes", cache);
    at_once(|| {
        for _ in 0..40 {
            site.client.with_token(&new_token()).get("/version").ok();
        }
        let used = bytes();
        assert!((USER_BYTES as u64..=BUDGET_BYTES).contains(&used), "{used}");
    });
    assert!(cache_metric(&site.client, "entries", cache) <= BUDGET_BYTES / USER_BYTES as u64);

    wait_until("the entries and their table are freed", || bytes() == 0);
}

#[test]
fn answers_keep_their_budget_and_leave_a_quiet_replica() {
    check_budget_and_expiry(&Site::start("10s", 0), "webhook_answers", || rand::random::<u64>().to_string());
}

#[test]
fn tokens_keep_their_budget_and_leave_a_quiet_replica() {
    const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
    let site = Site::start("10s", 0);
    site.client.create(ACCOUNTS, "job", json!({}));
    let issue = |spec: Value| site.client.post(&format!("{ACCOUNTS}/job/token"), &json!({"spec": spec})).json();
    // Base64 makes the token a third longer than its audience.
    let audiences = json!([issue(json!({}))["spec"]["audiences"][0], "a".repeat(USER_BYTES / 4 * 3)]);
    let new_token = || issue(json!({"audiences": audiences}))["status"]["token"].as_str().unwrap().to_owned();
    check_budget_and_expiry(&site, "tokens", new_token);
}

#[test]
fn answer_is_not_used_past_its_ttl() {
    let site = Site::start("100ms", 0);
    for calls in 1..=3 {
        site.client.with_token("same").get("/version").ok();
        assert_eq!(site.webhook.requests(), calls);
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
}

#[test]
fn unexpired_answers_keep_a_reserve_while_memory_is_short() {
    // The ballast makes memory short all the time.
    let site = Site::start("1h", 50 << 20);
    let wait_for_shedding = || {
        let count =
            || site.client.metric("kontiki_memory_measures_total{measure=\"dropped_caches\"}").unwrap_or_default();
        let before = count();
        wait_until("the governor has dropped the caches", || count() >= before + 2.0);
    };

    site.review(0..5);
    wait_for_shedding();
    site.review(0..5);
    assert_eq!(site.webhook.requests(), 5);

    site.review(5..50);
    wait_for_shedding();
    let bytes = cache_metric(&site.client, "bytes", "webhook_answers");
    assert!((ANSWER_RESERVE_BYTES / 2..=ANSWER_RESERVE_BYTES).contains(&bytes), "{bytes}");
    assert_eq!(cache_metric(&site.client, "bytes", "tls_sessions"), 0);
}
