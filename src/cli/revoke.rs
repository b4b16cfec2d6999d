//! `kontiki revoke`: makes all replicas reject a key, a user or a node, and lists or lifts such revocations.
//!
//! The server does the work, in `kontiki_operations::keys::revocations`. `kontiki rotate` shares the request helpers here.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use http::Method;
use kontiki_arguments::{InputFile, ensure_usage};
use kontiki_auth::NODE_PREFIX;
use kontiki_auth::revocations::{Revocation, Subject};
use kontiki_outgoing::cluster::Failed;
use kontiki_pki::inventory::{hex, key_id};
use kontiki_pki::kubeconfig::Kubeconfig;
use kontiki_pki::pem;
use kontiki_pki::x509::Certificate;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use kontiki_console::connection::{Cluster, ConnectionFlags, Request, error_response};
use kontiki_console::output::OutputFlag;
use kontiki_console::terminal::{confirm, inline};
use kontiki_console::{block_on, table};
use kontiki_operations::keys::revocations::{Effect, PATH};
use kontiki_proxy::encode_query;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args)]
#[command(after_help = "\
    The command lists the affected clients and asks for confirmation. Exit code 0 means that every replica has \
    applied the change.\n\n\
    Examples:\n  \
    kontiki revoke kubeconfig leaked.conf\n  \
    kontiki revoke node w1\n  \
    # Let a new machine join as w1\n  \
    kontiki revoke admit --node w1\n  \
    kontiki revoke list")]
pub struct RevokeCommand {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Revoke the client key of a kubeconfig's current context, including every certificate for that key
    Kubeconfig(File),
    /// Revoke the key of a PEM certificate, and every certificate signed with that key
    Certificate(File),
    /// Revoke a user, including all of the user's keys and tokens
    User(Name),
    /// Revoke a node and its pods' tokens, and delete all bootstrap tokens
    Node(Name),
    /// List revocations and keys retired by rotation
    List(ClientFlags),
    /// Let new credentials use the name of a revoked user or node. The old keys stay revoked
    Admit(Admit),
    /// Remove a revocation that was made by mistake
    Lift(Lift),
}

#[derive(Args)]
pub(super) struct ClientFlags {
    #[command(flatten)]
    pub(super) connection: ConnectionFlags,
    #[command(flatten)]
    pub(super) output: OutputFlag,
}

#[derive(Args)]
struct SafetyFlags {
    /// Only show which clients would be affected
    #[arg(long)]
    dry_run: bool,
    /// Don't ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Continue even if this revokes the credential that the command is using
    #[arg(long)]
    include_self: bool,
    /// Continue even if the cluster has never seen that user or node
    #[arg(long)]
    unseen: bool,
    #[command(flatten)]
    common: ClientFlags,
}

#[derive(Args)]
struct File {
    /// The leaked file, or a copy of it
    file: InputFile,
    #[command(flatten)]
    safety: SafetyFlags,
}

#[derive(Args)]
struct Name {
    /// Name of the user or node
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
    #[command(flatten)]
    safety: SafetyFlags,
}

#[derive(Args)]
struct Admit {
    /// Kubeconfig with the new credentials
    #[arg(required_unless_present = "node", conflicts_with = "node")]
    file: Option<InputFile>,
    /// Name of a revoked node that will rejoin with a new bootstrap token
    #[arg(long, value_name = "name")]
    node: Option<String>,
    #[command(flatten)]
    common: ClientFlags,
}

#[derive(Args)]
struct Lift {
    /// Revocation to remove, as shown by `kontiki revoke list`: key/ID, user/NAME or node/NAME
    subject: String,
    #[command(flatten)]
    common: ClientFlags,
}

/// Query parameters, as names and values.
pub(super) type Parameters = Vec<(&'static str, String)>;

pub(super) fn with_query(path: &str, parameters: Parameters) -> String {
    format!("{path}?{}", encode_query(parameters))
}

/// A request that changes the revocations.
pub(super) fn change(method: Method, parameters: Parameters) -> Request {
    Request::write(method, with_query(PATH, parameters), "kontiki revoke list")
}

/// Sends a request to the revocation or rotation API, and decodes the response.
pub(super) fn request<T: DeserializeOwned>(cluster: &Cluster, request: Request) -> anyhow::Result<T> {
    let answer = block_on(cluster.json(&request.timeout(REQUEST_TIMEOUT)));
    if answer.as_ref().is_err_and(|error| error_response(error).is_some_and(Failed::is_unknown_path)) {
        bail!("the server runs a Kontiki version without revocation and rotation: upgrade all replicas first");
    }
    Ok(serde_json::from_value(answer?)?)
}

pub fn run(command: RevokeCommand) -> anyhow::Result<()> {
    if let Command::Kubeconfig(File { file, safety }) | Command::Certificate(File { file, safety }) = &command.command {
        let asks = !safety.yes && !safety.dry_run;
        ensure_usage!(
            !(asks && file.is_stdin()),
            "stdin can't supply both the file and the confirmation: add --yes or --dry-run"
        );
    }

    match command.command {
        Command::Kubeconfig(File { file, safety }) => revoke_key(&client_certificate(&file)?, &safety),
        Command::Certificate(File { file, safety }) => {
            revoke_key(&parse(&kontiki_pki::read(&file.path()?)?, &file)?, &safety)
        }
        Command::User(Name { name, safety }) => revoke_user(name, &safety),
        Command::Node(Name { name, safety }) => revoke_user(format!("{NODE_PREFIX}{name}"), &safety),
        Command::List(common) => list(&common),
        Command::Admit(Admit { file, node, common }) => {
            let successor = file.as_ref().map(client_certificate).transpose()?;
            let user = successor.as_ref().map(|certificate| certificate.subject.common_name.clone());
            let user = user.unwrap_or_else(|| format!("{NODE_PREFIX}{}", node.unwrap_or_default()));
            let mut parameters = vec![("user", user.clone()), ("admit", "true".into())];
            parameters.extend(successor.map(|certificate| ("successor", key_id(&certificate.key_info))));
            let effect = request(&common.connection.cluster()?, change(Method::DELETE, parameters))?;
            report_effect(&common, &effect, &format!("Admitted a successor of {}", inline(&user)))
        }
        Command::Lift(Lift { subject, common }) => {
            let parameter = match subject.split_once('/') {
                Some(("key", id)) => ("key", id.to_owned()),
                Some(("user", name)) => ("user", name.to_owned()),
                Some(("node", name)) => ("user", format!("{NODE_PREFIX}{name}")),
                _ => {
                    bail!("expected key/ID, user/NAME or node/NAME, as shown by `kontiki revoke list`")
                }
            };
            let effect = request(&common.connection.cluster()?, change(Method::DELETE, vec![parameter]))?;
            report_effect(&common, &effect, &format!("Lifted the revocation of {}", inline(&subject)))
        }
    }
}

/// Parses the first certificate in PEM text. `file` is only used in errors.
fn parse(text: &str, file: &InputFile) -> anyhow::Result<Certificate> {
    let der = pem::chain(text).into_iter().next().ok_or_else(|| pem::lacks(text, "certificate"));
    der.and_then(|der| Certificate::parse(&der)).map_err(anyhow::Error::msg).with_context(|| file.to_string())
}

/// The client certificate of a kubeconfig's current context. Runs no credential plugin, because the file may be untrusted.
fn client_certificate(file: &InputFile) -> anyhow::Result<Certificate> {
    const TOKEN_ADVICE: &str = "A token has no key to revoke. Delete its service account or Secret, remove it from the token file or its \
                         issuer, or run `kontiki revoke user`";
    let Kubeconfig { client, token, .. } = Kubeconfig::read(&file.path()?)?;
    let Some((certificate, _)) = client else { bail!("{file} has no client certificate. {TOKEN_ADVICE}") };
    if token.is_some() {
        eprintln!("warning: {file} also has a token. {TOKEN_ADVICE}");
    }
    if kontiki_pki::read(&file.path()?)?.matches("client-certificate").count() > 1 {
        eprintln!("warning: {file} has several certificates. Only the current context's certificate is used");
    }
    parse(&certificate, file)
}

fn revoke_key(certificate: &Certificate, safety: &SafetyFlags) -> anyhow::Result<()> {
    let id = key_id(&certificate.key_info);
    let owner = certificate.subject.common_name.clone();
    let signed = if certificate.extensions.is_authority { ", and every certificate that it has signed" } else { "" };
    let subject = format!("the key {id} of {}{signed}", inline(&owner));
    let parameters = vec![("key", id), ("owner", owner), ("certificate", hex(&Sha256::digest(&certificate.der)))];
    revoke(parameters, &subject, "Any other keys and tokens that its user has obtained stay valid.", safety)
}

fn revoke_user(user: String, safety: &SafetyFlags) -> anyhow::Result<()> {
    let subject = format!("{}, with every key and token", inline(&user));
    revoke(
        vec![("user", user)],
        &subject,
        "Other servers still accept its tokens from a token file or an external issuer.",
        safety,
    )
}

/// Previews a revocation, asks for confirmation and applies it. `subject` describes what is revoked, and `caveat` what stays valid.
fn revoke(mut parameters: Parameters, subject: &str, caveat: &str, safety: &SafetyFlags) -> anyhow::Result<()> {
    let cluster = safety.common.connection.cluster()?;
    let output = &safety.common.output;
    let dry_run = with_query(PATH, [&parameters[..], &[("dryRun", "true".into())]].concat());
    let preview: Effect = request(&cluster, Request::read(Method::POST, dry_run))?;
    // A mistyped name would look like a success while the stolen credential stays valid.
    ensure!(
        safety.unseen || !preview.is_unseen,
        "the cluster has never seen that name, so nothing was revoked: correct it, or use --unseen"
    );

    let mut text = format!("This revokes {subject}.\n");
    text.extend(preview.holders.iter().map(|holder| format!("  used by {}\n", inline(holder))));
    text.extend(preview.deleted.iter().map(|key| format!("  deletes {}\n", inline(key))));
    text.extend(preview.reissued.iter().map(|path| format!("  the replica reissues {path}\n")));
    text += if preview.holders.is_empty() { "  no replica has seen such a certificate\n" } else { "" };
    text += &format!(
        "{caveat} Kubelets and aggregated API servers still accept a revoked certificate on their own ports until \
         the CA is rotated.\n"
    );
    if safety.dry_run {
        output.print(&text, &json!(preview));
        return Ok(());
    }

    eprint!("{text}");
    ensure!(
        safety.include_self || !preview.hits_caller,
        "this command is using that credential: use a different kubeconfig, or add --include-self"
    );
    if !safety.yes {
        confirm("Revoke it?")?;
    }
    parameters.push(("includeCaller", safety.include_self.to_string()));
    report_effect(&safety.common, &request(&cluster, change(Method::POST, parameters))?, "Revoked")
}

/// Prints the outcome, and fails unless every replica has confirmed it.
fn report_effect(common: &ClientFlags, effect: &Effect, done: &str) -> anyhow::Result<()> {
    let unconfirmed = Vec::from_iter(effect.unconfirmed.iter().map(|(name, why)| format!("{name} ({why})"))).join(", ");
    let confirmed = if unconfirmed.is_empty() { ". Every replica has confirmed it" } else { "" };
    common.output.print(&format!("{done}{confirmed}.\n"), &json!(effect));
    ensure!(
        unconfirmed.is_empty(),
        "not confirmed by {unconfirmed}. A replica applies the change once it catches up. Until then, it may serve \
         stale reads"
    );
    Ok(())
}

fn list(common: &ClientFlags) -> anyhow::Result<()> {
    #[derive(Deserialize)]
    struct Row {
        subject: Subject,
        revocation: Revocation,
    }
    let answer: Value = request(&common.connection.cluster()?, Request::get(PATH))?;
    let row = |Row { subject, revocation: Revocation { time, by, owner, is_final, admitted } }| {
        let subject = match subject {
            Subject::Key(id) => format!("key/{id}"),
            Subject::User(name) => {
                name.strip_prefix(NODE_PREFIX).map_or(format!("user/{name}"), |node| format!("node/{node}"))
            }
            Subject::BackupKey(fingerprint) => format!("backup-key/{fingerprint}"),
        };
        let state = if is_final { "retired" } else { admitted.map_or("revoked", |_| "has a successor") };
        [subject, owner, state.to_owned(), time, by]
    };
    let rows = Vec::<Row>::deserialize(&answer["revocations"])?.into_iter().map(row);
    common.output.print(&table(["SUBJECT", "OWNER", "STATE", "SINCE", "BY"], rows), &answer);
    Ok(())
}
