//! Connections to other servers: webhooks, kubelets, other API servers, etcd, and the cluster that a command talks to.
//!
//! | module | job |
//! |---|---|
//! | `egress` | opens sockets, directly or through the configured egress proxies |
//! | `client` | the HTTP client on top of `egress` |
//! | `cluster` | requests from commands to a cluster |
//! | `joining` | requests with a join token |
//! | `services`, `pools` | find a service's ready endpoints, and pick one for each request |
//! | `urls`, `resend` | parse URLs and repeat lost requests as Go's HTTP client does |
//! | `callouts`, `review_queue`, `session` | call webhooks, limit concurrent calls, and reload credentials |
//! | `observed` | remembers failing webhooks and certificate dates, for the cluster status |
//! | `causes` | names the cause of a failed call, for the log |
//! | `grpc` | calls plugins on this machine |
//! | `external` | reruns a decision until it has all the webhook responses that it needs |
//! | `conversion` | converts objects between API versions |

pub mod callouts;
#[doc(hidden)]
pub mod causes;
pub mod client;
#[doc(hidden)]
pub mod cluster;
pub mod conversion;
pub mod egress;
pub mod external;
pub mod grpc;
#[doc(hidden)]
pub mod joining;
#[doc(hidden)]
pub mod observed;
mod pools;
#[doc(hidden)]
pub mod released;
#[doc(hidden)]
pub mod resend;
mod review_queue;
pub mod services;
mod session;
#[doc(hidden)]
pub mod tls_files;
mod urls;

/// The paths of earlier releases.
#[doc(hidden)]
pub mod credentials {
    pub use kontiki_pki::{self as pki, dates, issuers, join_token, kubeconfig, pem, proxy, text, tls, x509};

    pub use crate::cluster as client;
}
