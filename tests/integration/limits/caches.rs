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
    fn start(memory_limit: &str, answer_ttl: &str) -> Site {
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

        let replica = Replica::new(dir.path(), "n1");
        let process = replica.start(&[
            &format!("--memory-limit={memory_limit}"),
            &format!("--authentication-token-webhook-config-file={}", path.display()),
            &format!("--authentication-token-webhook-cache-ttl={answer_ttl}"),
        ]);
        Site { client: replica.client(), webhook, _process: process, _runtime: runtime, _dir: dir }
    }

    /// Reviews a token for each number. Reviews bypass the token cache.
    fn review(&self, numbers: Range<usize>) {
        for token in numbers.map(|number| format!("token-{number}")) {
            let review =
                self.client.post("/apis/authentication.k8s.io/v1/tokenreviews", &json!({"spec": {"token": token}}));
            assert_eq!(review.json()["status"]["user"]["username"], token);
        }
    }
}

#[test]
fn tokens_and_answers_keep_their_budgets_and_leave_a_quiet_replica() {
    let site = Site::start("96M", "10s");
    let bytes = || ["tokens", "webhook_answers"].map(|cache| cache_metric(&site.client, "bytes", cache));

    // The users would fill each budget six times.
    at_once(|| {
        for _ in 0..40 {
            site.client.with_token(&rand::random::<u64>().to_string()).get("/version").ok();
        }
        let used = bytes();
        assert!(used.iter().all(|bytes| (USER_BYTES as u64..=BUDGET_BYTES).contains(bytes)), "{used:?}");
    });
    for cache in ["tokens", "webhook_answers"] {
        assert!(cache_metric(&site.client, "entries", cache) <= BUDGET_BYTES / USER_BYTES as u64, "{cache}");
    }

    wait_until("the entries and their tables are freed", || bytes() == [0, 0]);
}

#[test]
fn unexpired_answers_keep_a_reserve_while_memory_is_short() {
    // This limit makes memory short all the time.
    let site = Site::start("16Mi", "1h");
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
