//! Key management services: plugins on this machine that encrypt data keys (KEP-3299), with the protocol
//! `KeyManagementService/v2`.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_outgoing::grpc::Plugin;
use prost::Message;
use uuid::Uuid;

type Annotations = BTreeMap<String, Vec<u8>>;

/// A value that a plugin has encrypted. kube-apiserver stores data keys in this message, too.
#[derive(Clone, PartialEq, Message)]
struct EncryptedObject {
    /// Only in objects of kube-apiserver.
    #[prost(bytes = "vec", tag = "1")]
    data: Vec<u8>,
    #[prost(string, tag = "2")]
    key_id: String,
    #[prost(bytes = "vec", tag = "3")]
    ciphertext: Vec<u8>,
    #[prost(btree_map = "string, bytes", tag = "4")]
    annotations: Annotations,
}

#[derive(Clone, PartialEq, Message)]
struct StatusResponse {
    #[prost(string, tag = "1")]
    version: String,
    #[prost(string, tag = "2")]
    health: String,
    #[prost(string, tag = "3")]
    key_id: String,
}

#[derive(Clone, PartialEq, Message)]
struct EncryptRequest {
    #[prost(bytes = "vec", tag = "1")]
    plaintext: Vec<u8>,
    #[prost(string, tag = "2")]
    uid: String,
}

#[derive(Clone, PartialEq, Message)]
struct EncryptResponse {
    #[prost(bytes = "vec", tag = "1")]
    ciphertext: Vec<u8>,
    #[prost(string, tag = "2")]
    key_id: String,
    #[prost(btree_map = "string, bytes", tag = "3")]
    annotations: Annotations,
}

#[derive(Clone, PartialEq, Message)]
struct DecryptRequest {
    #[prost(bytes = "vec", tag = "1")]
    ciphertext: Vec<u8>,
    #[prost(string, tag = "2")]
    uid: String,
    #[prost(string, tag = "3")]
    key_id: String,
    #[prost(btree_map = "string, bytes", tag = "4")]
    annotations: Annotations,
}

#[derive(Clone, PartialEq, Message)]
struct DecryptResponse {
    #[prost(bytes = "vec", tag = "1")]
    plaintext: Vec<u8>,
}

pub struct Kms {
    pub name: String,
    plugin: Plugin,
    timeout: Duration,
}

impl Kms {
    pub fn new(name: String, socket: &str, timeout: Duration) -> Kms {
        Kms { name, plugin: Plugin::new(socket), timeout }
    }

    async fn call<Q, A>(&self, method: &'static str, request: Q) -> Result<A, String>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        let answer = self.plugin.call(method, request, self.timeout).await;
        answer.map_err(|status| format!("KMS provider {}: {status}", self.name))
    }

    /// The id of the key that encrypts now. Fails if the plugin is not healthy.
    pub async fn key_id(&self) -> Result<String, String> {
        let answer = self.plugin.call("/v2.KeyManagementService/Status", (), self.timeout).await;
        let StatusResponse { version, health, key_id } =
            answer.map_err(|status| format!("{}{status}", self.introduction()))?;
        let problem = if health != "ok" {
            format!("got unexpected healthz status: {health}")
        } else if !["v2", "v2beta1"].contains(&version.as_str()) {
            format!("expected KMSv2 API version v2, got {version}")
        } else if key_id.is_empty() {
            "expected KMSv2 KeyID to be set".to_owned()
        } else {
            return Ok(key_id);
        };
        Err(format!("kmsv2 Provider {} is not healthy, error: {problem}", self.name))
    }

    /// What precedes the error of the plugin in one of [`Kms::key_id`].
    pub fn introduction(&self) -> String {
        format!("failed to perform status section of the healthz check for KMS Provider {}, error: ", self.name)
    }

    pub async fn encrypt(&self, value: &[u8]) -> Result<Vec<u8>, String> {
        let request = EncryptRequest { plaintext: value.to_vec(), uid: Uuid::new_v4().to_string() };
        let EncryptResponse { ciphertext, key_id, annotations } =
            self.call("/v2.KeyManagementService/Encrypt", request).await?;
        if key_id.is_empty() {
            return Err(format!("KMS provider {}: the answer contains no key ID", self.name));
        }
        Ok(EncryptedObject { data: Vec::new(), key_id, ciphertext, annotations }.encode_to_vec())
    }

    pub async fn decrypt(&self, object: &[u8]) -> Result<Vec<u8>, String> {
        let EncryptedObject { data, key_id, ciphertext, annotations } =
            EncryptedObject::decode(object).map_err(|error| error.to_string())?;
        if !data.is_empty() {
            return Err("objects that a KMS provider has encrypted in etcd are not supported".into());
        }
        let request = DecryptRequest { ciphertext, uid: Uuid::new_v4().to_string(), key_id, annotations };
        let answer: DecryptResponse = self.call("/v2.KeyManagementService/Decrypt", request).await?;
        Ok(answer.plaintext)
    }
}

/// The id of the key that encrypted a value.
pub fn key_id_of(object: &[u8]) -> String {
    EncryptedObject::decode(object).unwrap_or_default().key_id
}
