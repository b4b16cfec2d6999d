//! The public items of the first release. This file compiles as long as each is still at its path.
#![allow(unused_imports, deprecated, reason = "importing is the check")]

mod audit { use kontiki::audit::{Audit, MAX_OBJECT_BYTES, Open, Received, Trail}; }
mod audit_chain { use kontiki::audit::chain::{Chain, Checker, PREVIOUS}; }
mod audit_file { use kontiki::audit::file::{LogFile, lines, series}; }
mod audit_policy { use kontiki::audit::policy::{LEVELS, Level, Policy, Stage, Stages, Verdict, is_confidential}; }
mod auth { use kontiki::auth::{ANONYMOUS, AUTHENTICATED, Attributes, Authenticator, Authorizer, Decision, MASTERS, Opinions, Peer, UNAUTHENTICATED, User, split_account}; }
mod auth_administration { use kontiki::auth::administration::{GROUP, is_named_by, may_grant, target}; }
mod auth_authenticate { use kontiki::auth::authenticate::{Authenticator, OwnAuthorities, Peer, Refusal, Trust, Verified}; }
mod auth_authorization_config { use kontiki::auth::authorization_config::{Member, file, read}; }
mod auth_authorize { use kontiki::auth::authorize::{Attributes, Authorizer, Decision, Denial, Grant, Target}; }
mod auth_certificates { use kontiki::auth::certificates::{Authorities, Handshake, Named, expiry, name, read_pem, to_pem}; }
mod auth_escalation { use kontiki::auth::escalation::{missing, quoted}; }
mod auth_explain { use kontiki::auth::explain::{Granted, Objects}; }
mod auth_impersonate { use kontiki::auth::impersonate::{Remembered, impersonated}; }
mod auth_informer { use kontiki::auth::informer::{Index, Informer}; }
mod auth_jwt { use kontiki::auth::jwt::{Token}; }
mod auth_jwt_configuration { use kontiki::auth::jwt::configuration::{Anonymous, AuthenticationConfiguration, ClaimMappings, ClaimOrExpression, ClaimValidationRule, Condition, ExtraMapping, Issuer, JwtAuthenticator, UserValidationRule}; }
mod auth_jwt_issuers { use kontiki::auth::jwt::issuers::{Configuration, Issuers}; }
mod auth_jwt_key_cache { use kontiki::auth::jwt::key_cache::{KeyCache, Source, Unverified, is_signed}; }
mod auth_jwt_keys { use kontiki::auth::jwt::keys::{Key, PrivateKey, algorithms, encode}; }
mod auth_jwt_provider { use kontiki::auth::jwt::provider::{Provider, read}; }
mod auth_jwt_rules { use kontiki::auth::jwt::rules::{Check, Claims, Extra, Mapping, Rules}; }
mod auth_legacy_tokens { use kontiki::auth::legacy_tokens::{Claims, ISSUER, LAST_USED, day, needs_last_used_update}; }
mod auth_nodes { use kontiki::auth::nodes::{NODES, NodeAuthorizer, USER_PREFIX, node_of}; }
mod auth_rbac { use kontiki::auth::rbac::{Grant, Rbac, Role, Rule, Subject, subjects_of}; }
mod auth_relayed { use kontiki::auth::relayed::{is_marked, mark}; }
mod auth_service_accounts { use kontiki::auth::service_accounts::{Bound, Grant, ServiceAccounts}; }
mod auth_tokens { use kontiki::auth::tokens::{Tokens, read}; }
mod auth_webhook { use kontiki::auth::webhook::{Authority, Opinion, Opinions, ReviewVersion}; }
mod backup { use kontiki::backup::{Location, create_file}; }
mod backup_cipher { use kontiki::backup::cipher::{Decrypt, Encrypt, Key, MAGIC}; }
mod balancer { use kontiki::balancer::{Access, Config, run}; }
mod cli { use kontiki::cli::{ServeFlags, configure, run}; }
mod config { use kontiki::config::{Admission, Audit, AuditDelivery, AuditFormat, AuditLog, AuditMode, AuditTruncation, AuditWebhook, Authentication, Authorization, AuthorizationMode, AuthorizationWebhook, Cluster, Config, ConfigError, FrontProxy, Join, KubeletClient, OpenIdConnect, REMOTE_EXTRA_PREFIX, REMOTE_GROUP, REMOTE_UID, REMOTE_USER, ServiceAccounts, Settings, Snapshots, TlsVersion, TokenWebhook, hostname, is_address, is_name, is_server}; }
mod config_file { use kontiki::config::file::{File, Kind, remove_nulls}; }
mod connections { use kontiki::connections::{Connection, Connections, Kept, Kind, Place, UnderWay}; }
mod credentials_client { use kontiki::credentials::client::{API_SERVER_DNS_NAME, Failed, body, exchange, json, send, tls, tls_error}; }
mod credentials_issuers { use kontiki::credentials::issuers::{Issuers, validity}; }
mod credentials_join_token { use kontiki::credentials::join_token::{Token, key, list}; }
mod credentials_kubeconfig { use kontiki::credentials::kubeconfig::{Error, Kubeconfig}; }
mod credentials_pki { use kontiki::credentials::pki::{Authority, ClusterPki, Error, FRONT_PROXY_CLIENT, KUBELET_CLIENT, Pair, ReplicaPki, expires, pack, read, unpack, write}; }
mod credentials_tls { use kontiki::credentials::tls::{Trust, UNREADABLE_BUNDLE, client_config, trusting}; }
mod encryption { use kontiki::encryption::{DataKeys, Providers, of}; }
mod etcd { use kontiki::etcd::{Contents, Entry, PREFIX}; }
mod etcd_client { use kontiki::etcd::client::{Access, Etcd, KeyValue}; }
mod etcd_export { use kontiki::etcd::export::{Exported, convert}; }
mod etcd_import { use kontiki::etcd::import::{Import, convert}; }
mod etcd_snapshot { use kontiki::etcd::snapshot::{SnapshotError, read}; }
mod metrics { use kontiki::metrics::{Attempts, Counted, Labels, METRICS, Metrics, Sending, TokenUse, Watched, add, digest, family, in_force, register, reloaded, scope, verb}; }
mod reload { use kontiki::reload::{Failure, follow}; }
mod remote_callouts { use kontiki::remote::callouts::{ATTEMPTS, CallError, Callouts, Client, MAX_REVIEWS, Webhook}; }
mod remote_client { use kontiki::remote::client::{BackendStream, ConnectError, Connector, Outgoing, PooledClient, SendError, pooled}; }
mod remote_egress { use kontiki::remote::egress::{Duplex, Network, Stream, configure, dial, io_words, is_configured, is_proxied}; }
mod remote_egress_in_process { use kontiki::remote::egress::in_process::{listen}; }
mod remote_grpc { use kontiki::remote::grpc::{Plugin, Status}; }
mod remote_services { use kontiki::remote::services::{join, no_endpoints, port_name, resolve, slices}; }
mod replica { use kontiki::replica::{run}; }
mod replica_bootstrap { use kontiki::replica::bootstrap::{Scope, ensure, flow_control, rules_of}; }
mod replica_join { use kontiki::replica::join::{Joining, begin}; }
mod replica_loops { use kontiki::replica::loops::{Identity, start}; }
mod replica_loops_legacy_tokens { use kontiki::replica::loops::legacy_tokens::{MAX_WAITING, label}; }
mod replica_threads { use kontiki::replica::threads::{Runtimes, Threads}; }
mod request { use kontiki::request::{Accept, Offer, Query, RequestInfo, Shape, Verb}; }
mod request_info { use kontiki::request::info::{RequestInfo, Selectors, Verb}; }
mod request_negotiate { use kontiki::request::negotiate::{Accept, Offer, Shape, first_of, unsupported}; }
mod request_query { use kontiki::request::query::{Query}; }
mod resources { use kontiki::resources::{Answer, Context, Draw, Object, Purpose, Remarks, Request, resolve, run, target}; }
mod resources_admission { use kontiki::resources::admission::{Operation, Plugins, Write, mutate, validate}; }
mod resources_backends { use kontiki::resources::backends::{ApiServer, Backends, ClientRequest, Kubelet, Streams, Target, Via, check_address, check_host, encode_query, proxied}; }
mod resources_backends_websocket { use kontiki::resources::backends::websocket::{Receiver, Sender, Socket, accept, close, offered, open, serve}; }
mod resources_commit { use kontiki::resources::commit::{Plan, Reply, carry_out}; }
mod resources_components { use kontiki::resources::components::{TABLE, answer}; }
mod resources_connect { use kontiki::resources::connect::{connect, connects}; }
mod resources_convert { use kontiki::resources::convert::{Call, from_stored, to_stored, to_version, to_working}; }
mod resources_create { use kontiki::resources::create::{again, create, decide, expiry, generated, new_uid, parse_version}; }
mod resources_delete { use kontiki::resources::delete::{Next, carry, delete, is_finished, mark_deleted, remove, warn_of_default}; }
mod resources_delete_collection { use kontiki::resources::delete_collection::{delete_collection}; }
mod resources_devices { use kontiki::resources::devices::{check_new, check_status}; }
mod resources_feeds { use kontiki::resources::feeds::{Feeds, Follower, Scope}; }
mod resources_fields { use kontiki::resources::fields::{apply, lend_to_scale, manage, manage_own_status}; }
mod resources_get { use kontiki::resources::get::{get}; }
mod resources_input { use kontiki::resources::input::{agree_on_name, agree_on_namespace, content_type, decode, forget_system_fields, media, single_owners, texts, texts_of, unsupported, with_texts}; }
mod resources_internal { use kontiki::resources::internal::{MANAGER, complete, create, delete, find, marked_as_deleted, update, update_as, update_status}; }
mod resources_list { use kontiki::resources::list::{List, Options, Start, Token, Version, int, list, number, select, settled_view, uint, view}; }
mod resources_long_running { use kontiki::resources::long_running::{LongRunning, MAX_WATCHES_OF_SINGLE_USER, Running}; }
mod resources_options { use kontiki::resources::options::{DeleteOptions, Propagation, WriteOptions, to_object}; }
mod resources_outside { use kontiki::resources::outside::{Answers, Decided, Key, MAX_ROUNDS, Question, Undecided}; }
mod resources_patch { use kontiki::resources::patch::{patch}; }
mod resources_pods { use kontiki::resources::pods::{binding, eviction}; }
mod resources_registry { use kontiki::resources::registry::{DEFINITIONS, State, Types}; }
mod resources_respond { use kontiki::resources::respond::{Body, BoxError, Representation, accepts_gzip, answer, compressed_once, content_type, document, failure, in_messages, pretty, shared, takes_long, warn, whole}; }
mod resources_reviews { use kontiki::resources::reviews::{review}; }
mod resources_selection { use kontiki::resources::selection::{Change, Selection, derived, field_values, has_been_read, is_readable, is_settled, metadata_at, selectable}; }
mod resources_services { use kontiki::resources::services::{Effects, allocated_addresses, allocated_ports, claims, create, delete, pools, update}; }
mod resources_subresource { use kontiki::resources::subresource::{Face}; }
mod resources_tokens { use kontiki::resources::tokens::{create}; }
mod resources_update { use kontiki::resources::update::{decide, modified, not_this_object, same, update}; }
mod resources_versions { use kontiki::resources::versions::{Derived, Slot, Source, batches, converted, custom_fields, drop_annotations, has_converter, is_shown_as_stored, is_stored_form, json, message, metadata_message, prepare, prepare_fields, revision, row, with_row, write_metadata}; }
mod resources_watch { use kontiki::resources::watch::{Notice, Watch, watch}; }
mod scheduler { use kontiki::scheduler::{ByOwner, Inherited, Owner, Scheduler, poll_proceed, spawn, start}; }
mod server { use kontiki::server::{Server}; }
mod server_aggregator { use kontiki::server::aggregator::{Aggregator, Schedule, follow}; }
mod server_aggregator_availability { use kontiki::server::aggregator::availability::{Condition, inputs}; }
mod server_aggregator_services { use kontiki::server::aggregator::services::{AUTOMANAGED, ApiService, Remote, Services, TABLE, is_available}; }
mod server_descriptors { use kontiki::server::descriptors::{Descriptors, raise_limit}; }
mod server_discovery { use kontiki::server::discovery::{answer}; }
mod server_fairness { use kontiki::server::fairness::{Call, FLOW_SCHEMAS, Fairness, Objects, PRIORITY_LEVELS, Rejected, Schema, Seat, width}; }
mod server_goaway { use kontiki::server::goaway::{ConfirmedGoaway}; }
mod server_handle { use kontiki::server::handle::{handle}; }
mod server_health { use kontiki::server::health::{Health, PlainResponse, is_check, paths}; }
mod server_listen { use kontiki::server::listen::{bind, serve, serve_in_process}; }
mod server_members { use kontiki::server::members::{AUTHORITY, JOIN, LEADER, MEMBERS, Request, TOKENS, Welcome, answer, is_for_joining, joining}; }
mod server_openapi { use kontiki::server::openapi::{answer}; }
mod server_outgoing { use kontiki::server::outgoing::{Outgoing, panicked}; }
mod server_paths { use kontiki::server::paths::{SNAPSHOT, STATUS, answer}; }
mod server_request_body { use kontiki::server::request_body::{discard, read}; }
mod server_service { use kontiki::server::service::{READY, STOPPING, notify}; }
mod server_socket { use kontiki::server::socket::{Socket}; }
mod server_state_metrics { use kontiki::server::state_metrics::{State}; }
mod server_tls { use kontiki::server::tls::{Certificate, certified_key, cipher_suites, read_pair, server_config}; }
mod server_work { use kontiki::server::work::{run}; }
mod server_zpages { use kontiki::server::zpages::{FLAGZ, Pages, STATUSZ}; }
mod store { use kontiki::store::{TIMED_OUT, TOO_MANY, check_growth, decode_stored, fresh_view, key, place, place_of, propose, propose_for, takes_long}; }
mod store_rules { use kontiki::store::rules::{unchanged}; }
mod traces { use kontiki::traces::{Configuration, Span, Trace, of_request, pass_on, start, stop}; }
mod values { use kontiki_api::codec::{Target, request::Target as _}; }

/// Names that have changed since a release.
#[expect(dead_code, reason = "compiling is the check")]
#[cfg_attr(clippy, expect(deprecated, reason = "Clippy must refuse such calls elsewhere"))]
async fn renamed(request: &mut kontiki::resources::Request, store: &kontiki_storage::Store) -> Option<kontiki_storage::Witness> {
    let _: (&kontiki::resources::Draw, &kontiki::auth::Opinions) = (&request.draw, &request.opinions);
    request.answers.fetch(Vec::new(), request.deadline).await.ok()?;
    store.witness_at(1)
}
