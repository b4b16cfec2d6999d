//! The objects of the scenario `cluster`. What is sent for each pod is encoded once, with holes for its names.

use std::collections::BTreeSet;

use anyhow::Context;
use kontiki_api::codec::protobuf::{self, write_bytes, write_nested, write_number};
use kontiki_api::{schema, time};
use serde_json::{Value, json};

use crate::load::wire::Body;

pub const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
/// As in Kubernetes' own load test. A namespace has as many workloads.
pub const NODES_PER_NAMESPACE: u32 = 100;
pub const SERVICES: u32 = 50;
const ENDPOINTS_PER_SLICE: u32 = 30;
/// The most that a kubelet reports.
const IMAGES_PER_NODE: u32 = 50;
const LEASE_SECONDS: i64 = 40;
const NODE_CONDITIONS: [&str; 4] = ["MemoryPressure", "DiskPressure", "PIDPressure", "Ready"];
const POD_CONDITIONS: [&str; 5] =
    ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"];
const IMAGE: &str = "registry.example/app:1.2.3";

// The holes of templates. Each is as long as its values.
const NODE: &str = "%node%";
const NAMESPACE: &str = "%nspc%";
const WORKLOAD: &str = "%work%";
const POD: &str = "%pod___%";
const POD_IP: &str = "%pod_address_%";
const HOST_IP: &str = "%host_address%";
const CONTAINER: &str = "%container_id__________________________________________________%";
const UID: &str = "%uid_______________________________%";
const HOLES: [&str; 8] = [NODE, NAMESPACE, WORKLOAD, POD, POD_IP, HOST_IP, CONTAINER, UID];

/// An encoded body.
pub struct Template {
    bytes: Vec<u8>,
    /// The offset of each hole, and its index in [`HOLES`].
    holes: Vec<(usize, usize)>,
}

impl Template {
    fn new(bytes: Vec<u8>) -> Template {
        let hole = |offset: usize| HOLES.iter().position(|hole| bytes[offset..].starts_with(hole.as_bytes()));
        let holes = (0..bytes.len()).filter_map(|offset| Some((offset, hole(offset)?))).collect();
        Template { bytes, holes }
    }

    pub fn fill(&self, pod: &Pod) -> Vec<u8> {
        let mut bytes = self.bytes.clone();
        for &(offset, hole) in &self.holes {
            bytes[offset..offset + HOLES[hole].len()].copy_from_slice(pod.values[hole].as_bytes());
        }
        bytes
    }
}

/// The names of a pod.
pub struct Pod {
    namespace: String,
    name: String,
    /// In the order of [`HOLES`].
    values: [String; HOLES.len()],
}

impl Pod {
    pub fn set_uid(&mut self, uid: Option<&str>) -> anyhow::Result<()> {
        let [.., own] = &mut self.values;
        uid.filter(|uid| uid.len() == UID.len()).context("the uid of the pod is not a UUID")?.clone_into(own);
        Ok(())
    }

    pub fn in_namespace(&self, path: &str) -> String {
        format!("/api/v1/namespaces/{}/{path}", self.namespace)
    }

    pub fn collection(&self) -> String {
        self.in_namespace("pods")
    }

    pub fn path(&self, suffix: &str) -> String {
        format!("{}/{}{suffix}", self.collection(), self.name)
    }
}

/// Encodes an object as protobuf.
pub fn encode(object: &Value) -> anyhow::Result<Vec<u8>> {
    let [api_version, kind] = ["apiVersion", "kind"].map(|field| object[field].as_str().unwrap_or_default());
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let node = schema::builtin().kind(group, version, kind).with_context(|| format!("unknown kind {kind}"))?;
    Ok(protobuf::to_body(node, object))
}

pub fn workload_name(number: u32) -> String {
    format!("app-{number:06x}")
}

/// An address of constant length.
fn address(number: u32) -> String {
    format!("10.1{:02}.1{:02}.1{:02}", number / 10_000 % 100, number / 100 % 100, number % 100)
}

fn digest() -> String {
    format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>())
}

pub struct Objects {
    /// Begins the names of nodes and namespaces, and is the label `kontiki-load` of objects outside those namespaces.
    run: String,
    pub pending_pod: Template,
    pub bound_pod: Template,
    pub binding: Template,
    pub token_request: Template,
    /// The patches while a pod starts.
    pub statuses: [Template; 3],
    /// Their result in one patch.
    pub whole_status: Template,
    pub events: [Template; 7],
}

impl Objects {
    pub fn new(prefix: &str) -> anyhow::Result<Objects> {
        let run = format!("{prefix}-{:04x}", rand::random::<u16>());
        let (name, node) = (format!("app-{WORKLOAD}-{POD}"), format!("{run}-{NODE}"));
        let template = |object: Value| encode(&object).map(Template::new);
        let event = |number: u32, source: &str, reason: &str, message: &str| {
            let pod = json!({"apiVersion": "v1", "kind": "Pod", "namespace": format!("{run}-{NAMESPACE}"),
                "name": name, "uid": UID});
            template(json!({
                "apiVersion": "v1", "kind": "Event", "metadata": {"name": format!("{name}.{number}")},
                "involvedObject": pod, "type": "Normal", "reason": reason, "message": message, "count": 1,
                "firstTimestamp": time::now(), "lastTimestamp": time::now(),
                "source": {"component": source}, "reportingComponent": source,
            }))
        };
        Ok(Objects {
            pending_pod: template(pod(&name, ""))?,
            bound_pod: template(pod(&name, &node))?,
            binding: template(json!({"apiVersion": "v1", "kind": "Binding", "metadata": {"name": name, "uid": UID},
                "target": {"kind": "Node", "name": node}}))?,
            token_request: template(
                json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {
                    "expirationSeconds": 3607, "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": name, "uid": UID},
                }}),
            )?,
            statuses: [
                status(Stage::Creating, &POD_CONDITIONS[..4]),
                status(Stage::Running, &POD_CONDITIONS[..1]),
                status(Stage::Ready, &POD_CONDITIONS[2..4]),
            ],
            whole_status: status(Stage::Ready, &POD_CONDITIONS),
            events: [
                event(0, "replicaset-controller", "SuccessfulCreate", &format!("Created pod: {name}"))?,
                event(1, "default-scheduler", "Scheduled", &format!("Assigned {name} to {node}"))?,
                event(2, "kubelet", "Pulled", &format!("The image {IMAGE} is present on the machine"))?,
                event(3, "kubelet", "Created", "Created container main")?,
                event(4, "kubelet", "Started", "Started container main")?,
                event(5, "replicaset-controller", "SuccessfulDelete", &format!("Deleted pod: {name}"))?,
                event(6, "kubelet", "Killing", "Stopping container main")?,
            ],
            run,
        })
    }

    pub fn node_name(&self, number: u32) -> String {
        format!("{}-{number:06x}", self.run)
    }

    /// The namespace of a workload, or that of a node's workloads.
    pub fn namespace(&self, number: u32) -> String {
        format!("{}-{:06x}", self.run, number / NODES_PER_NAMESPACE)
    }

    pub fn pod(&self, node: u32, workload: u32, number: u32) -> Pod {
        let values = [
            format!("{node:06x}"),
            format!("{:06x}", workload / NODES_PER_NAMESPACE),
            format!("{workload:06x}"),
            format!("{number:08x}"),
            address(number),
            address(999_999 - node),
            digest(),
            UID.into(),
        ];
        Pod { namespace: self.namespace(workload), name: format!("{}-{number:08x}", workload_name(workload)), values }
    }

    fn labelled(&self, name: &str) -> Value {
        json!({"name": name, "labels": {"kontiki-load": self.run}})
    }

    /// The permissions of kube-proxy that a kubelet lacks. Each object comes with the path of its collection.
    pub fn proxy_permissions(&self) -> Vec<(String, Value)> {
        let (group, metadata) = ("rbac.authorization.k8s.io", self.labelled(&self.run));
        let rule = json!({"apiGroups": ["discovery.k8s.io", "networking.k8s.io"],
            "resources": ["endpointslices", "servicecidrs"], "verbs": ["list", "watch"]});
        let role =
            json!({"apiVersion": format!("{group}/v1"), "kind": "ClusterRole", "metadata": metadata, "rules": [rule]});
        let binding = json!({
            "apiVersion": format!("{group}/v1"), "kind": "ClusterRoleBinding", "metadata": metadata,
            "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": self.run},
            "subjects": [{"apiGroup": group, "kind": "Group", "name": "system:nodes"}],
        });
        vec![(format!("{RBAC}/clusterroles"), role), (format!("{RBAC}/clusterrolebindings"), binding)]
    }

    /// A namespace, and what controllers would add to it.
    pub fn for_namespace(&self, name: &str) -> Vec<(String, Value)> {
        let mut root = core("ConfigMap", "kube-root-ca.crt");
        root["data"] = json!({"ca.crt": digest().repeat(17)});
        vec![
            ("/api/v1/namespaces".into(), core("Namespace", name)),
            (format!("/api/v1/namespaces/{name}/serviceaccounts"), core("ServiceAccount", "default")),
            (format!("/api/v1/namespaces/{name}/configmaps"), root),
        ]
    }

    pub fn for_workload(&self, number: u32) -> Vec<(String, Value)> {
        let mounted = |(resource, kind): (&str, &str)| {
            let mut object = core(kind, &workload_name(number));
            // Hexadecimal digits are also valid base64.
            object["data"] = json!({"settings": (0..8).map(|_| digest()).collect::<String>()});
            (format!("/api/v1/namespaces/{}/{resource}", self.namespace(number)), object)
        };
        [("secrets", "Secret"), ("configmaps", "ConfigMap")].map(mounted).into()
    }

    pub fn for_service(&self, number: u32) -> Vec<(String, Value)> {
        let mut service = core("Service", &format!("service-{number}"));
        service["spec"] = json!({"ports": [{"name": "http", "port": 80, "targetPort": 8080}]});
        let services = format!("/api/v1/namespaces/{}/services", self.namespace(0));
        vec![(services, service), (self.slices(), self.slice(number, 0))]
    }

    pub fn slices(&self) -> String {
        format!("/apis/discovery.k8s.io/v1/namespaces/{}/endpointslices", self.namespace(0))
    }

    /// The slice of a service after this number of changes.
    pub fn slice(&self, number: u32, changes: u32) -> Value {
        let endpoint = |pod: u32| {
            let target = json!({"kind": "Pod", "namespace": self.namespace(0),
                "name": format!("{}-{pod:08x}", workload_name(number))});
            json!({"addresses": [address(pod)], "conditions": {"ready": true, "serving": true, "terminating": false},
                "nodeName": self.node_name(number), "targetRef": target})
        };
        let (name, first) = (format!("service-{number}"), number * ENDPOINTS_PER_SLICE + changes);
        json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4", "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}],
            "endpoints": (first..first + ENDPOINTS_PER_SLICE).map(endpoint).collect::<Value>(),
        })
    }

    pub fn node(&self, number: u32) -> Value {
        let (name, now) = (self.node_name(number), time::now());
        let image = |image: u32| {
            let repository = format!("registry.example/organisation/platform-team/production/application-{image}");
            let digest = format!("{:08x}", image.wrapping_mul(0x9e37_79b9)).repeat(8);
            json!({"names": [format!("{repository}@sha256:{digest}"), format!("{repository}:1.2.{image}")],
                "sizeBytes": 50_000_000 + image})
        };
        let condition = |kind: &str| {
            json!({"type": kind, "status": if kind == "Ready" { "True" } else { "False" },
                "reason": format!("KubeletChecked{kind}"), "message": "the kubelet has found no problem",
                "lastHeartbeatTime": now, "lastTransitionTime": now})
        };
        let resources = json!({"cpu": "16", "memory": "65836124Ki", "ephemeral-storage": "203056560Ki", "pods": "110"});
        json!({
            "apiVersion": "v1", "kind": "Node",
            "metadata": {"name": name, "labels": {
                "kontiki-load": self.run, "kubernetes.io/hostname": name, "kubernetes.io/os": "linux",
                "kubernetes.io/arch": "amd64", "topology.kubernetes.io/zone": format!("zone-{}", number % 3),
            }, "annotations": {"volumes.kubernetes.io/controller-managed-attach-detach": "true"}},
            "status": {
                "capacity": resources, "allocatable": resources, "conditions": NODE_CONDITIONS.map(condition),
                "addresses": [{"type": "InternalIP", "address": address(999_999 - number)},
                    {"type": "Hostname", "address": name}],
                "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
                "nodeInfo": {"machineID": digest()[..32], "systemUUID": digest()[..36], "bootID": digest()[..36],
                    "kernelVersion": "6.12.0", "osImage": "Linux", "containerRuntimeVersion": "containerd://2.1.0",
                    "kubeletVersion": "v1.34.3", "operatingSystem": "linux", "architecture": "amd64"},
                "images": (0..IMAGES_PER_NODE).map(image).collect::<Value>(),
            },
        })
    }

    pub fn lease(&self, number: u32, node_uid: &str) -> Value {
        let name = self.node_name(number);
        let mut metadata = self.labelled(&name);
        metadata["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "Node", "name": name, "uid": node_uid}]);
        json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata,
            "spec": {"holderIdentity": name, "leaseDurationSeconds": LEASE_SECONDS, "renewTime": time::now_micro()}})
    }

    /// The paths whose deletion removes everything. No controller may be there to empty the namespaces.
    pub fn deletions(&self, namespaces: &BTreeSet<String>) -> Vec<String> {
        let mut paths = vec![self.slices()];
        for name in namespaces {
            let contents = ["/pods?gracePeriodSeconds=0", "/events", "/services", "/secrets", "/configmaps", ""];
            paths.extend(contents.map(|path| format!("/api/v1/namespaces/{name}{path}")));
        }
        let outside =
            [LEASES, "/api/v1/nodes", &format!("{RBAC}/clusterrolebindings"), &format!("{RBAC}/clusterroles")];
        paths.extend(outside.map(|path| format!("{path}?labelSelector=kontiki-load%3D{}", self.run)));
        paths
    }
}

fn core(kind: &str, name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}})
}

fn pod(name: &str, node: &str) -> Value {
    let workload = format!("app-{WORKLOAD}");
    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": workload, "controller": true,
        "uid": format!("5768bf73-46fa-4857-b4a0-937110{WORKLOAD}"), "blockOwnerDeletion": true});
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "generateName": format!("{workload}-"), "ownerReferences": [owner],
            "labels": {"app": workload, "pod-template-hash": WORKLOAD}},
        "spec": {
            "nodeName": node,
            "containers": [{
                "name": "main", "image": IMAGE, "ports": [{"containerPort": 8080, "name": "http"}],
                "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": "256Mi"}},
                "readinessProbe": {"httpGet": {"path": "/ready", "port": "http"}},
                "volumeMounts": [{"name": "secret", "mountPath": "/secret"}, {"name": "config", "mountPath": "/config"}],
            }],
            "volumes": [{"name": "secret", "secret": {"secretName": workload}},
                {"name": "config", "configMap": {"name": workload}}],
        },
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Creating,
    Running,
    Ready,
}

/// The patch with which a kubelet reports a stage, and the conditions that have changed.
fn status(stage: Stage, changed: &[&str]) -> Template {
    let now = time::now();
    let condition = |kind: &&str| {
        let is_true = stage != Stage::Creating || *kind == "Initialized";
        json!({"type": kind, "status": if is_true { "True" } else { "False" }, "lastTransitionTime": now,
            "observedGeneration": 1, "reason": (!is_true).then_some("ContainersNotReady"),
            "message": (!is_true).then_some("containers with unready status: [main]")})
    };
    let mut container = json!({
        "name": "main", "image": IMAGE, "imageID": "", "restartCount": 0, "lastState": {},
        "ready": stage == Stage::Ready, "started": stage != Stage::Creating,
        "state": {"waiting": {"reason": "ContainerCreating"}},
        "volumeMounts": [{"name": "secret", "mountPath": "/secret"}, {"name": "config", "mountPath": "/config"}],
    });
    let mut status = json!({
        "$setElementOrder/conditions": POD_CONDITIONS.map(|kind| json!({"type": kind})),
        "conditions": changed.iter().map(condition).collect::<Value>(),
        "hostIP": HOST_IP, "hostIPs": [{"ip": HOST_IP}], "startTime": now, "observedGeneration": 1,
    });
    if stage != Stage::Creating {
        container["containerID"] = format!("containerd://{CONTAINER}").into();
        container["imageID"] = format!("sha256:{}", "d11ac5c3e313eb70".repeat(4)).into();
        container["state"] = json!({"running": {"startedAt": now}});
        status["phase"] = "Running".into();
        status["podIP"] = POD_IP.into();
        status["podIPs"] = json!([{"ip": POD_IP}]);
    }
    status["containerStatuses"] = json!([container]);
    Template::new(json!({"metadata": {"uid": UID}, "status": status}).to_string().into_bytes())
}

/// The patch of a node whose status has not changed.
pub fn heartbeat() -> Vec<u8> {
    let now = time::now();
    let status = json!({
        "$setElementOrder/conditions": NODE_CONDITIONS.map(|kind| json!({"type": kind})),
        "conditions": NODE_CONDITIONS.map(|kind| json!({"type": kind, "lastHeartbeatTime": now})),
    });
    json!({"status": status}).to_string().into_bytes()
}

/// A lease with the same metadata, renewed now.
pub fn renewed(lease: Body<'_>, holder: &str) -> Option<Vec<u8>> {
    let (mut message, now) = (Vec::new(), jiff::Timestamp::now());
    write_bytes(&mut message, 1, lease.metadata()?);
    write_nested(&mut message, 2, |spec| {
        write_bytes(spec, 1, holder.as_bytes());
        write_number(spec, 2, LEASE_SECONDS);
        write_nested(spec, 4, |time| {
            write_number(time, 1, now.as_second());
            write_number(time, 2, i64::from(now.subsec_microsecond()) * 1000);
        });
    });
    let envelope = protobuf::envelope("coordination.k8s.io/v1", "Lease", message.len());
    Some([&envelope, &message, protobuf::ENVELOPE_END].concat())
}
