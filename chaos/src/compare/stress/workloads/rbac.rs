//! Workloads with large or many RBAC objects.

use serde_json::json;

use super::objects::quota;
use crate::compare::stress::client::{Call, StressClient, send_all, spread};
use crate::compare::stress::meter::Measurement;
use crate::compare::stress::run::{RBAC, Run, Via, WORKERS, binding, named};

const GRANTS: usize = 5;

/// A user grants a role that the user holds. It has four rules per kind, like `admin` in a cluster with many operators.
pub async fn large_role(mut run: Run<'_>) -> anyhow::Result<Measurement> {
    let name = run.name.clone();
    let rule = |group: &str, resource: &str, verbs: &[&str]| json!({"apiGroups": [group], "resources": [resource], "verbs": verbs});
    let mut rules = vec![
        rule("rbac.authorization.k8s.io", "rolebindings", &["create"]),
        rule("coordination.k8s.io", "leases", &["list"]),
    ];
    for kind in 0..run.size {
        let group = format!("operator{}.example.com", kind / 10);
        let resource = format!("kind{kind}s");
        let mut read_crd = rule("apiextensions.k8s.io", "customresourcedefinitions", &["get"]);
        read_crd["resourceNames"] = json!([format!("{resource}.{group}")]);
        rules.extend([
            rule(&group, &resource, &["*"]),
            rule(&group, &resource, &["create", "update", "patch", "delete"]),
            rule(&group, &resource, &["get", "list", "watch"]),
            read_crd,
        ]);
    }
    run.create(&format!("{RBAC}/clusterroles"), &json!({"metadata": {"name": name}, "rules": rules})).await?;

    let token = run.service_account("owner", &name).await?;
    let owner = [StressClient::new(run.access(Via::Follower, 0).with_token(&token))];
    let grant = |number| {
        let colleague = format!("colleague-{number}");
        Call::post(format!("{RBAC}/namespaces/{name}/rolebindings"), &binding(&colleague, &name, &name, &colleague))
    };
    run.measure(send_all(&owner, GRANTS, &grant)).await
}

/// A platform controller onboards tenants. Most of its writes change what admission or authorization depends on.
pub async fn tenants(mut run: Run<'_>) -> anyhow::Result<Measurement> {
    let prefix = run.name.clone();
    let limits = json!([{"type": "Container", "default": {"cpu": "1"}}]);
    let limit_range = json!({"metadata": {"name": "defaults"}, "spec": {"limits": limits}});
    let labels = json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "baseline"}}});

    let workers = run.clients(Via::AllReplicas, run.size.div_ceil(2)).await?;
    let onboarding = spread(&workers, run.size, async |worker, number| {
        let name = format!("{prefix}-{number}");
        let namespace = format!("/api/v1/namespaces/{name}");
        let calls = [
            Call::post("/api/v1/namespaces", &named(&name)),
            Call::post(format!("{namespace}/serviceaccounts"), &named("deployer")),
            Call::post(format!("{RBAC}/namespaces/{name}/rolebindings"), &binding("edit", "edit", &name, "deployer")),
            Call::post(format!("{namespace}/limitranges"), &limit_range),
            Call::post(format!("{namespace}/resourcequotas"), &quota(100)),
            Call::patch(&namespace, &labels),
        ];
        for call in calls {
            worker.send(call).await?;
        }
        Ok(())
    });
    run.measure(onboarding).await
}

/// Every new user gets a binding and a SubjectAccessReview, so authorization runs while its inputs keep changing.
pub async fn access_reviews(mut run: Run<'_>) -> anyhow::Result<Measurement> {
    let namespace = run.name.clone();
    let workers = run.clients(Via::AllReplicas, WORKERS).await?;
    let logins = spread(&workers, run.size, async |worker, number| {
        let account = format!("{namespace}-{number}");
        let binding = binding(&account, "view", &namespace, &account);
        worker.send(Call::post(format!("{RBAC}/clusterrolebindings"), &binding)).await?;
        let review = json!({"spec": {
            "user": format!("system:serviceaccount:{namespace}:{account}"),
            "resourceAttributes": {"verb": "delete", "resource": "pods", "namespace": namespace},
        }});
        worker.send(Call::post("/apis/authorization.k8s.io/v1/subjectaccessreviews", &review)).await
    });
    run.measure(logins).await
}
