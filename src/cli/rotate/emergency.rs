//! `kontiki rotate emergency`: replaces all keys at once after a theft, and removes the members that the operator doesn't keep.

use std::path::Path;

use anyhow::{Context, bail, ensure};
use clap::Args;
use http::{Method, StatusCode};
use kontiki_console::connection::{Cluster, Request, status_code};
use kontiki_console::table;
use kontiki_console::terminal::{confirm, inline};
use kontiki_operations::keys::authenticators::{Exposure, TokenFile};
use kontiki_operations::keys::rotation::{PATH, Shown, ShownMember};
use kontiki_pki::inventory::first_id;
use kontiki_pki::kubeconfig::Kubeconfig;

use super::{fetch_brief, print_after, step_path, wait_until_settled};
use crate::revoke::{ClientFlags, request};

#[derive(Args)]
pub(super) struct Emergency {
    /// Members that you still control. Without this flag, the command shows when each member joined
    #[arg(long, value_name = "names", value_delimiter = ',')]
    keep: Vec<String>,
    /// Don't ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    common: ClientFlags,
}

/// Prints the members with what an emergency rotation would do to them, and checks the names in `--keep`.
fn review_members(before: &Shown, keep: &[String]) -> anyhow::Result<()> {
    let row = |member: &ShownMember| {
        let fate = if keep.contains(&member.name) { "gets new keys" } else { "is removed" };
        let answers = if member.is_reachable { "yes" } else { "no" };
        [member.name.as_str(), &member.joined, answers, if keep.is_empty() { "" } else { fate }].map(str::to_owned)
    };
    eprint!("{}", table(["MEMBER", "JOINED", "ANSWERS", "FATE"], before.members.iter().map(row)));
    ensure!(
        !keep.is_empty(),
        "a thief may have joined, too: name the members that are still yours with --keep. Nothing was changed"
    );
    if let Some(name) = keep.iter().find(|name| before.members.iter().all(|member| member.name != **name)) {
        bail!("--keep: there is no member {name}");
    }
    ensure!(
        keep.contains(&before.replica),
        "--keep must include {}, the member that the kubeconfig points to",
        before.replica
    );
    Ok(())
}

/// The text before the confirmation question: what the emergency invalidates, and what it can't.
fn consequences(before: &Shown, keep: &[String], admin: &str) -> String {
    // An older replica reports nothing about any member.
    let token_files = keep.iter().map(|name| (name.clone(), TokenFile::Unknown)).collect();
    let unknown = Exposure { token_files, ..Exposure::default() };
    let exposure = before.exposure.as_ref().unwrap_or(&unknown);

    let mut text = token_file_warning(exposure, keep).unwrap_or_default();
    text += "\nThe emergency can't be aborted. It:\n";
    text += "- invalidates every certificate and service account token that this cluster has issued. Users, kubelets and\n  \
             controllers are rejected until they have new credentials. Pods keep running.\n";
    text += "- deletes all join tokens, bootstrap tokens and certificate signing requests.\n";
    if exposure.revokes_static_tokens {
        text += "- revokes every static token that a member has read from a token file (--token-auth-file), also on members\n  \
                 that are offline now. New tokens that you add afterwards work.\n";
    }
    text += "- pauses the backup until it has a new encryption key.\n";
    text += &format!("- writes new admin credentials to {}. Use that kubeconfig afterwards.\n", inline(admin));
    text += if exposure.revokes_static_tokens {
        "`kontiki undo` can't bring back any of the old credentials.\n"
    } else {
        "Don't run `kontiki undo` through a replica of an older release: it can bring back stolen bootstrap tokens.\n"
    };
    text + &external_credentials(exposure, keep)
}

/// Names the kept members whose static tokens may survive the emergency. `None` if there are none.
fn token_file_warning(exposure: &Exposure, keep: &[String]) -> Option<String> {
    let kept = exposure.token_files.iter().filter(|(name, _)| keep.contains(name));
    let names = Vec::from_iter(kept.map(|(name, state)| match state {
        TokenFile::Unknown => format!("{name} (if it has one)"),
        TokenFile::Revoked | TokenFile::Valid => name.clone(),
    }));
    if exposure.revokes_static_tokens || names.is_empty() {
        return None;
    }
    Some(format!(
        "\nWarning: these members need a new token file (--token-auth-file): {}\n\
         Below feature level 8, a member may run an older release, which can't revoke static tokens. A stolen admin token\n\
         could then download the new keys. Restart these members with an empty token file BEFORE you continue, and add\n\
         new tokens afterwards.\n",
        names.join(", ")
    ))
}

/// Lists the credentials from other issuers that the kept members accept.
fn external_credentials(exposure: &Exposure, keep: &[String]) -> String {
    let mut lines = String::new();
    let mut add = |description: &str, is_accepted_by: &dyn Fn(&String) -> bool| {
        let names = Vec::from_iter(keep.iter().filter(|name| is_accepted_by(name)).map(String::as_str));
        if !names.is_empty() {
            lines += &format!("- {}, on {}\n", inline(description), names.join(", "));
        }
    };
    for (description, members) in &exposure.external {
        add(description, &|name| members.contains(name));
    }
    add("credentials from any external CA, identity provider, webhook or signer that is configured", &|name| {
        exposure.token_files.get(name) == Some(&TokenFile::Unknown)
    });
    format!(
        "\nKontiki can't invalidate the following. Revoke or replace what the thief has:\n{lines}\
         - passwords and keys for other systems, in Secrets and in configuration files\n"
    )
}

/// Tries the reissued admin kubeconfig as it is, and reports the result. Its credentials are known to work at
/// `working_server`, but the file may name another address, such as a load balancer's.
fn check_admin(admin: &str, working_server: &str) {
    let check = || fetch_brief(&Cluster::single_server(Kubeconfig::read(Path::new(admin))?));
    let path = inline(admin);
    match check() {
        Ok(_) => eprintln!("Checked that {path} works.\n"),
        Err(error) => eprintln!(
            "warning: the credentials in {path} work at {working_server}, but check its server address and CA: {}\n",
            inline(&format!("{error:#}"))
        ),
    }
}

/// Combines the server address of the command's kubeconfig with the credentials of the reissued admin kubeconfig.
fn with_admin_credentials(original: &Kubeconfig, admin: Kubeconfig) -> Kubeconfig {
    // Trust the original CA too, because the replica may serve a certificate of an external CA.
    let new_ca = admin.certificate_authority.unwrap_or_default();
    let original_ca = original.certificate_authority.as_deref().unwrap_or_default();
    let mut combined = Kubeconfig {
        server: original.server.clone(),
        certificate_authority: Some(format!("{new_ca}\n{original_ca}")),
        client: admin.client,
        ..Kubeconfig::default()
    };
    combined.options.server_name.clone_from(&original.options.server_name);
    combined
}

pub(super) fn run(Emergency { keep, yes, common }: &Emergency) -> anyhow::Result<()> {
    // Another replica may be the stolen one, and the new admin credentials are written on this replica's machine.
    let cluster = common.connection.cluster()?.pinned();
    let kubeconfig = cluster.kubeconfig();
    let before: Shown = request(&cluster, Request::get(format!("{PATH}?emergency=true")))?;
    review_members(&before, keep)?;
    for warning in &before.warnings {
        eprintln!("warning: {}", inline(warning));
    }

    let (admin, admin_key_id) =
        before.admin.clone().with_context(|| format!("{} has no admin.kubeconfig: read its log", before.replica))?;
    let read_admin = || Kubeconfig::read(Path::new(&admin));
    let local_key_id =
        read_admin().ok().and_then(|admin| admin.client).and_then(|(certificate, _)| first_id(&certificate));
    ensure!(
        local_key_id == Some(admin_key_id),
        "the emergency revokes this command's credential, so run the command on the machine of {}, as a user who \
         can read {admin}",
        before.replica
    );
    eprintln!("{}", consequences(&before, keep, &admin));
    if !yes {
        confirm("Replace all keys?")?;
    }

    let kept = before.members.iter().filter(|member| keep.contains(&member.name));
    let path = step_path("emergency", kept.map(|member| ("keep", member.id.to_string())).collect());
    if let Err(error) = request::<Shown>(&cluster, Request::supervised_write(Method::POST, &path)) {
        return Err(if status_code(&error) == Some(StatusCode::CONFLICT) {
            error.context("no key was replaced")
        } else {
            error.context(format!(
                "the emergency was not confirmed. If it has begun, `kontiki rotate status --kubeconfig {admin}` shows it"
            ))
        });
    }

    let status = wait_until_settled(&cluster, || Ok(with_admin_credentials(&kubeconfig, read_admin()?)));
    let mut status = status.with_context(|| {
        let kept = keep.join(", ");
        format!("the emergency continues while a quorum of {kept} runs. If they are lost, see `kontiki recover`")
    })?;
    status.steps.insert(0, format!("Use {admin} from now on."));
    check_admin(&admin, &cluster.server());
    print_after(common, &status.steps[0], &status);
    let behind =
        Vec::from_iter(status.members.iter().filter(|member| !member.is_current).map(|member| member.name.as_str()))
            .join(", ");
    ensure!(
        behind.is_empty() && !status.is_emergency,
        "the emergency waits for members: {behind}. Start them, or remove them with `kontiki member remove`. The \
         stolen keys are already rejected, but each remaining member keeps using its own peer key until it has a \
         new one"
    );
    Ok(())
}
