//! kube-controller-manager and kube-scheduler run workloads on three replicas, of which one is killed. `clients/nodes.py`
//! replaces the kubelets.

mod common;
#[path = "common/single.rs"]
mod single;
#[path = "common/steps.rs"]
mod steps;

use std::path::Path;
use std::process::{Command, Stdio};

use common::Cluster;
use common::skip::{skip, tool};
use single::Running;

const MANAGER: &str = "kube-controller-manager";
const SCHEDULER: &str = "kube-scheduler";

fn start(program: &str, arguments: &[&str]) -> Running {
    Running(Command::new(program).args(arguments).stdin(Stdio::null()).spawn().expect("a program"))
}

/// Stops at the first fault, because each step needs those before it.
fn take_steps(cluster: &Cluster, name: &str, text: &str) {
    let fault = steps::faults(cluster, name, text).next();
    assert!(fault.is_none(), "{}", fault.unwrap_or_default());
}

#[test]
fn workloads_run_and_end() {
    let installed = |program: &str| Command::new(program).arg("--version").output().is_ok();
    if let Some(missing) = [MANAGER, SCHEDULER].into_iter().find(|program| !installed(program)) {
        return skip(&format!("{missing} is not in PATH (tests/tools.sh installs it with micromamba)"));
    }
    let Some(python) = tool("KUBERNETES_PYTHON") else { return };
    let cluster = Cluster::start(3, &[]);
    let kubeconfig = format!("--kubeconfig={}", cluster.kubeconfig.display());
    let pki = cluster.dir.path().join("cluster/pki");
    let _manager = start(
        MANAGER,
        &[
            &kubeconfig,
            "--secure-port=0",
            "--use-service-account-credentials",
            &format!("--root-ca-file={}", pki.join("ca.crt").display()),
            &format!("--service-account-private-key-file={}", pki.join("sa.key").display()),
            // The nodes send no heartbeats.
            "--node-monitor-grace-period=1h",
        ],
    );
    let _scheduler = start(SCHEDULER, &[&kubeconfig, "--secure-port=0"]);
    let nodes = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients/nodes.py");
    let _nodes = start(&python, &[&nodes.display().to_string(), &cluster.kubeconfig.display().to_string()]);

    take_steps(&cluster, "workloads", include_str!("kubectl/workloads.steps"));
    call_from_pod(&cluster);
    cluster.kill_leader();
    take_steps(&cluster, "changes", include_str!("kubectl/changes.steps"));
}

/// Calls the API like a container, with the token of its pod and the CA that the controller publishes for it.
fn call_from_pod(cluster: &Cluster) {
    let authority = cluster.kubectl(&["get", "configmap", "kube-root-ca.crt", r"-o=jsonpath={.data.ca\.crt}"]);
    let authority = cluster.file("ca.crt", &authority).display().to_string();
    let token = cluster.kubectl(&["create", "token", "default", "--bound-object-kind=Pod", "--bound-object-name=db-0"]);
    let mut command = cluster.kubectl_command();
    command.env("KUBECONFIG", "/dev/null").args(["auth", "whoami", "--token", token.trim()]);
    let output = command.args(["--server", &cluster.server, "--certificate-authority", &authority]).output();
    let output = output.expect("kubectl");
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(text.contains("system:serviceaccount:default:default"), "{text}");
}
