//! Admission plugins with flags and with `--admission-control-config-file`.

use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::support::{Cluster, program};

const CONFIGURATION: &str = r#"
apiVersion: apiserver.config.k8s.io/v1
kind: AdmissionConfiguration
plugins:
- name: PodSecurity
  configuration:
    apiVersion: pod-security.admission.config.k8s.io/v1
    kind: PodSecurityConfiguration
    defaults: {enforce: baseline}
    exemptions: {namespaces: [free]}
- name: ResourceQuota
  configuration:
    apiVersion: apiserver.config.k8s.io/v1
    kind: ResourceQuotaConfiguration
    limitedResources:
    - resource: pods
      matchScopes:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical]}
- name: EventRateLimit
  path: events.yaml
"#;

const EVENTS: &str = "
apiVersion: eventratelimit.admission.k8s.io/v1alpha1
kind: Configuration
limits:
- {type: Namespace, qps: 1, burst: 2}
";

#[test]
fn plugins_are_enabled_and_configured() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("events.yaml"), EVENTS).unwrap();
    let file = dir.path().join("admission.yaml");
    std::fs::write(&file, CONFIGURATION).unwrap();
    let cluster = Cluster::start(
        1,
        &[
            "--enable-admission-plugins=AlwaysPullImages,NamespaceAutoProvision,EventRateLimit",
            "--disable-admission-plugins=DefaultTolerationSeconds",
            "--allow-privileged=false",
            &format!("--admission-control-config-file={}", file.display()),
        ],
    );
    let create = |object: &str| {
        let path = cluster.file("object.yaml", object);
        let output = cluster.kubectl_command().args(["create", "-f"]).arg(path).output().unwrap();
        let text = String::from_utf8_lossy(if output.status.success() { &output.stdout } else { &output.stderr });
        text.into_owned()
    };
    let pod = |name: &str, namespace: &str, spec: &str| {
        create(&format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}, namespace: {namespace}}}, \
             spec: {{containers: [{{name: c, image: 'i:1'}}], {spec}}}}}"
        ))
    };
    for namespace in ["new", "free"] {
        cluster.kubectl(&["create", "serviceaccount", "default", "-n", namespace]);
    }
    assert_eq!(pod("plain", "new", ""), "pod/plain created\n");
    let shown = "-o=jsonpath={.spec.containers[0].imagePullPolicy} {.spec.tolerations}";
    assert_eq!(cluster.kubectl(&["get", "pod", "plain", "-n=new", shown]), "Always ");
    let told = pod("host", "new", "hostNetwork: true");
    assert!(told.contains("violates PodSecurity \"baseline:latest\": host namespaces (hostNetwork=true)"), "{told}");
    assert_eq!(pod("host", "free", "hostNetwork: true"), "pod/host created\n");
    let told = pod("root", "free", "initContainers: [{name: i, image: 'i:1', securityContext: {privileged: true}}]");
    let why = "spec.initContainers[0].securityContext.privileged: Forbidden: disallowed by cluster policy";
    assert!(told.contains(why), "{told}");
    let told = pod("vital", "new", "priorityClassName: system-node-critical");
    let why = "insufficient quota to match these scopes: [{PriorityClass In [system-node-critical]}]";
    assert!(told.contains(why), "{told}");
    // Ephemeral containers can't use Secrets that the pod itself couldn't use.
    cluster.kubectl(&[
        "annotate",
        "serviceaccount",
        "default",
        "-n=new",
        "kubernetes.io/enforce-mountable-secrets=true",
    ]);
    let path = "/api/v1/namespaces/new/pods/plain";
    let mut debugged: Value = serde_json::from_str(&cluster.kubectl(&["get", "--raw", path])).unwrap();
    let source = json!({"secretRef": {"name": "other"}});
    debugged["spec"]["ephemeralContainers"] = json!([{"name": "debug", "image": "i", "envFrom": [source]}]);
    let file = cluster.file("debugged.json", &debugged.to_string());
    let replace = ["replace", "--raw", &format!("{path}/ephemeralcontainers"), "-f", file.to_str().unwrap()];
    let output = cluster.kubectl_command().args(replace).output().unwrap();
    let told = String::from_utf8_lossy(&output.stderr);
    assert!(told.contains("service account default does not reference that secret"), "{told}");

    // In one command, so that they exceed the rate on a slow machine too.
    let event = |n| {
        let fields = format!("metadata: {{name: e{n}, namespace: new}}\ninvolvedObject: {{namespace: new}}");
        format!("apiVersion: v1\nkind: Event\n{fields}\n---\n")
    };
    let told = create(&(0..20).map(event).collect::<String>());
    assert!(told.contains("limit reached on type Namespace"), "{told}");
}

#[test]
fn unknown_plugins_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(program("kontiki"));
    command.args(["serve", "--enable-admission-plugins=NodeRestrictions", "--data-dir"]).arg(dir.path());
    let output = command.output().unwrap();
    let told = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success());
    assert!(told.contains("enable-admission-plugins plugin \"NodeRestrictions\" is unknown"), "{told}");
}

const RULES: &str = "matchConstraints: {resourceRules: [{apiGroups: [''], apiVersions: [v1], operations: [CREATE], \
                     resources: [configmaps]}]}";

/// A policy that wants all config maps to be labelled, and its binding.
fn policy() -> String {
    format!(
        "apiVersion: v1
kind: List
items:
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicy
  metadata: {{name: labelled}}
  spec:
    {RULES}
    paramKind: {{apiVersion: v1, kind: Secret}}
    variables: [{{name: label, expression: \"params.metadata.name\"}}]
    validations:
    - expression: \"variables.label in object.?metadata.?labels.orValue({{}})\"
      messageExpression: \"'there is no label ' + variables.label\"
- apiVersion: admissionregistration.k8s.io/v1
  kind: ValidatingAdmissionPolicyBinding
  metadata: {{name: labelled}}
  spec:
    policyName: labelled
    validationActions: [Deny]
    paramRef: {{selector: {{matchLabels: {{wanted: 'yes'}}}}, namespace: kube-system, parameterNotFoundAction: Allow}}
"
    )
}

#[test]
fn policies_follow_bindings_and_parameters_at_once() {
    let cluster = Cluster::start(1, &[]);
    let file = cluster.file("policy.yaml", &policy());
    cluster.kubectl(&["create", "-f", file.to_str().unwrap()]);
    let create = |name: &str| {
        let output = cluster.kubectl_command().args(["create", "configmap", name]).output().unwrap();
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    assert_eq!(create("without-parameters"), "");
    for name in ["team", "tier"] {
        cluster.kubectl(&["create", "secret", "generic", name, "-n=kube-system"]);
        cluster.kubectl(&["label", "secret", name, "wanted=yes", "-n=kube-system"]);
    }
    let told = create("a");
    let why = "ValidatingAdmissionPolicy 'labelled' with binding 'labelled' denied request: there is no label team";
    assert!(told.contains(why), "{told}");
    cluster.kubectl(&["label", "secret", "team", "wanted-", "-n=kube-system"]);
    assert!(create("b").contains("there is no label tier"));
    let counted = cluster.kubectl(&["get", "--raw", "/metrics"]);
    let metric = "apiserver_validating_admission_policy_check_total{enforcement_action=\"deny\",error_type=\"no_error\",\
                  policy=\"labelled\",policy_binding=\"labelled\"} 3";
    assert!(counted.contains(metric), "{counted}");
    cluster.kubectl(&["delete", "validatingadmissionpolicybinding", "labelled"]);
    assert_eq!(create("without-binding"), "");
}

#[test]
fn disabled_policies_are_not_enforced() {
    let cluster = Cluster::start(1, &["--disable-admission-plugins=ValidatingAdmissionPolicy"]);
    let file = cluster.file("policy.yaml", &policy().replace("Allow", "Deny"));
    cluster.kubectl(&["create", "-f", file.to_str().unwrap()]);
    cluster.kubectl(&["create", "configmap", "a"]);
}

#[test]
fn authors_of_policies_must_be_allowed_to_read_the_parameters() {
    let cluster = Cluster::start(1, &[]);
    let allow = |role: &str, verbs: &str, resources: &str| {
        let [verbs, resources] = [format!("--verb={verbs}"), format!("--resource={resources}")];
        cluster.kubectl(&["create", "clusterrole", role, &verbs, &resources]);
        cluster.kubectl(&["create", "clusterrolebinding", role, "--user=jane", &format!("--clusterrole={role}")]);
    };
    let file = cluster.file("policy.yaml", &policy());
    let create = || {
        let output = cluster.kubectl_command().args(["create", "--as=jane", "-f"]).arg(&file).output().unwrap();
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    allow("policies", "create", "validatingadmissionpolicies,validatingadmissionpolicybindings");
    let told = create();
    let jane = "user &{jane  [system:authenticated] map[]}";
    for why in [
        format!(
            "spec.paramKind: Forbidden: {jane} must have \"get\" permission on all objects of the referenced paramKind \
             (kind=Secret, apiVersion=v1)"
        ),
        format!(
            "spec.paramRef: Forbidden: {jane} does not have \"list\" permission on the object referenced by paramRef"
        ),
    ] {
        assert!(told.contains(&why), "{told}");
    }
    allow("secrets", "get,list", "secrets");
    assert_eq!(create(), "");
}

/// A replica that was suspended knows neither the policies nor the types that were created meanwhile.
#[test]
fn lagging_replica_applies_new_policies_and_serves_new_types() {
    let cluster = Cluster::start(3, &[]);
    let servers = cluster.urls();
    let kubectl = |args: &[&str]| cluster.kubectl(&[args, &["--server", &servers[0]]].concat());
    for round in 0..5 {
        cluster.signal(2, "-STOP");
        let denied = format!("denied-{round}");
        let policy = json!({
            "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicy", "metadata": {"name": denied},
            "spec": {
                "matchConstraints": {
                    "resourceRules": [{"apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"], "operations": ["CREATE"]}],
                },
                "validations": [{"expression": format!("object.metadata.name != '{denied}'")}],
            },
        });
        let binding = json!({
            "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicyBinding",
            "metadata": {"name": denied}, "spec": {"policyName": denied, "validationActions": ["Deny"]},
        });
        let plural = format!("widgets{round}");
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        let definition = json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.example.com")},
            "spec": {
                "group": "example.com", "scope": "Cluster", "names": {"plural": plural, "kind": format!("Widget{round}")},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
            },
        });
        let objects = json!({"apiVersion": "v1", "kind": "List", "items": [policy, binding, definition]});
        kubectl(&["create", "-f", cluster.file("objects.json", &objects.to_string()).to_str().unwrap()]);
        kubectl(&["wait", "crd", &format!("{plural}.example.com"), "--for=condition=Established"]);

        let ask = |args: &[&str]| {
            let mut command = cluster.kubectl_command();
            command
                .args(["--server", &servers[2]])
                .args(args)
                .stdout(Stdio::piped())
                .stderr(Stdio::piped())
                .spawn()
                .unwrap()
        };
        let created = ask(&["create", "configmap", &denied]);
        let listed = ask(&["get", "--raw", &format!("/apis/example.com/v1/{plural}")]);
        cluster.signal(2, "-CONT");
        let created = created.wait_with_output().unwrap();
        assert!(!created.status.success(), "round {round}: the policy was not applied");
        let why = String::from_utf8_lossy(&created.stderr).into_owned();
        assert!(why.contains(&format!("ValidatingAdmissionPolicy '{denied}'")), "{why}");
        let listed = listed.wait_with_output().unwrap();
        assert!(listed.status.success(), "{}", String::from_utf8_lossy(&listed.stderr));
    }
}
