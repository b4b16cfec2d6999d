//! Carries out a plan.
//!
//! Dependents are created before their owners, so that a controller finds them instead of creating others. They get their
//! references to these owners last, because the garbage collector would delete them in between.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::time::Duration;

use anyhow::ensure;
use futures_util::FutureExt;
use http::{Method, StatusCode};
use kontiki_api::kinds::apiextensions::status::is_established;
use kontiki_api::object::Fields;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::collector::forget_absent_owners;
use super::plan::{Action, Step};
use super::rules::{self, OWNERS, Stage, owners, uid};
use crate::cli::describe;
use crate::cli::pool::{Pool, all, code};
use crate::resources::registry::DEFINITIONS;
use crate::resources::restore;

const RESTORE: &[(&str, &str)] = &[(restore::HEADER, "true")];
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Changes the action and the note of each step that doesn't go as planned.
pub async fn apply(pool: &Pool<'_>, steps: &mut [Step], timeout: Duration) {
    let links = steps.iter().flat_map(|step| &step.links);
    let linked: HashSet<String> = links.map(|owner| owner.text_at(&["uid"]).to_owned()).collect();
    let forgotten = async {
        if linked.is_empty() {
            return Ok(());
        }
        forget_absent_owners(pool, timeout).await.map_err(|error| describe(&error))
    };
    let forgotten = forgotten.shared();
    let order = |step: &Step| (rules::stage(&step.id), Reverse(step.depth));
    let writes = steps.iter_mut().filter(|step| matches!(step.action, Action::Create | Action::Overwrite));
    let mut writes: Vec<_> = writes.map(|step| (order(step), step)).collect();
    writes.sort_by_key(|(order, _)| *order);
    let write_all = async {
        let mut postponed = Vec::new();
        for group in writes.chunk_by_mut(|a, b| a.0 == b.0) {
            // Controllers adopt dependents as soon as their owner exists. If the wait fails, the links report it.
            if group.iter().any(|(_, step)| linked.contains(uid(&step.object))) {
                let _ = forgotten.clone().await;
            }
            let deadline = Instant::now() + timeout;
            let first_tries = group.iter_mut().map(async |((stage, _), step)| {
                // The server of the webhook may be among the objects that follow.
                let waits = |error: &anyhow::Error| {
                    *stage < Stage::Guards && *stage > Stage::Containers && is_of_webhook(error)
                };
                let attempt = async || match write(pool, step, deadline).await {
                    Err(error) if waits(&error) => Ok(false),
                    written => written.map(|()| true),
                };
                let is_written = patiently(deadline, attempt).await;
                (settle(step, is_written) == Some(false)).then_some(step)
            });
            postponed.extend(all(first_tries).await.into_iter().flatten());
        }
        if let Some(step) = postponed.first() {
            eprintln!("waiting for a webhook that fails for {}", step.id);
        }
        let deadline = Instant::now() + timeout;
        all(postponed.into_iter().map(async |step| {
            let written = patiently(deadline, async || write(pool, step, deadline).await).await;
            settle(step, written);
        }))
        .await;
    };
    let (forgotten, ()) = tokio::join!(forgotten.clone(), write_all);

    let missing = steps.iter().filter(|step| step.live.as_ref().is_none_or(|live| uid(live) != uid(&step.object)));
    let missing: HashSet<String> = missing.map(|step| uid(&step.object).to_owned()).collect();
    let deadline = Instant::now() + timeout;
    let links = steps.iter_mut().filter(|step| step.action.writes() && !step.links.is_empty()).map(async |step| {
        let linked = match (&forgotten, step.links.iter().find(|owner| missing.contains(owner.text_at(&["uid"])))) {
            (Err(why), _) => Err(anyhow::anyhow!("it lacks its owners: {why}")),
            (_, Some(owner)) => {
                Err(anyhow::anyhow!("it lacks its owner {}, which is not back", owner.text_at(&["name"])))
            }
            _ => patiently(deadline, async || link(pool, step, deadline).await).await,
        };
        settle(step, linked);
    });
    all(links).await;
}

fn settle<T>(step: &mut Step, result: anyhow::Result<T>) -> Option<T> {
    result.inspect_err(|error| step.decide(Action::Failed, describe(error))).ok()
}

/// Repeats a request while the server, its quorum or a webhook is unavailable, or a new quota is not yet counted.
pub async fn patiently<T>(deadline: Instant, mut attempt: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let passes = |error: &anyhow::Error| match code(error).map(|code| code.as_u16()) {
        None | Some(429 | 500 | 502..=504) => true,
        Some(_) => error.to_string().contains("status unknown for quota"),
    };
    loop {
        match attempt().await {
            Err(error) if passes(&error) && Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
            result => return result,
        }
    }
}

fn is_of_webhook(error: &anyhow::Error) -> bool {
    code(error).is_some_and(|code| code.is_server_error()) && error.to_string().contains("webhook")
}

async fn write(pool: &Pool<'_>, step: &mut Step, deadline: Instant) -> anyhow::Result<()> {
    match step.action {
        Action::Overwrite => overwrite(pool, step, deadline).await?,
        _ => create(pool, step, deadline).await?,
    }
    while step.id.resource == DEFINITIONS && !step.live.as_ref().is_some_and(is_established) {
        ensure!(Instant::now() < deadline, "it exists, but is not established; its status says why");
        sleep(POLL_INTERVAL).await;
        step.live = pool.get(&step.path()).await?;
    }
    Ok(())
}

async fn create(pool: &Pool<'_>, step: &mut Step, deadline: Instant) -> anyhow::Result<()> {
    if let Some((claim, wanted)) = rules::needed_claim(&step.id, &step.object)
        && pool.get(&rules::path(&claim, "v1")).await?.is_none_or(|live| uid(&live) != wanted)
    {
        step.decide(Action::Skip, format!("{claim} is not back, so the volume would be deleted with its contents"));
        return Ok(());
    }
    let collection = rules::collection(&step.id, step.object.text_at(&["apiVersion"]));
    loop {
        let error = match pool.send(Method::POST, &collection, RESTORE, Some(&step.object)).await {
            Ok(created) => {
                step.live = Some(created);
                return Ok(());
            }
            Err(error) => error,
        };
        if !matches!(code(&error), Some(StatusCode::CONFLICT | StatusCode::UNPROCESSABLE_ENTITY)) {
            return Err(error);
        }
        step.live = pool.get(&step.path()).await?;
        match &step.live {
            // An attempt without an answer has succeeded.
            Some(live) if uid(live) == uid(&step.object) => return Ok(()),
            // The controller creates another at once, so this may take a few rounds.
            Some(live) if rules::is_placeholder(&step.id, live) && Instant::now() < deadline => {
                let conditions = json!({ "uid": uid(live), "resourceVersion": live["metadata"]["resourceVersion"] });
                match pool.send(Method::DELETE, &step.path(), &[], Some(&json!({ "preconditions": conditions }))).await
                {
                    Err(error) if !matches!(code(&error), Some(StatusCode::NOT_FOUND | StatusCode::CONFLICT)) => {
                        return Err(error);
                    }
                    _ => {}
                }
            }
            Some(_) => {
                step.decide(Action::Keep, "it was created again in the meantime");
                return Ok(());
            }
            None => match rules::give_up_taken(&step.id, &mut step.object, &error.to_string()) {
                Some(note) => step.remark(&note),
                None => return Err(error),
            },
        }
    }
}

/// Replaces the version that the plan has seen. Only its status may have changed since.
async fn overwrite(pool: &Pool<'_>, step: &mut Step, deadline: Instant) -> anyhow::Result<()> {
    loop {
        let Some(live) = pool.get(&step.path()).await? else { return create(pool, step, deadline).await };
        let mut object = step.object.clone();
        for field in ["uid", "resourceVersion", "creationTimestamp"] {
            object.put(&["metadata", field], live.at(&["metadata", field]).cloned());
        }
        let current = Some(step.content(&live));
        if current != step.live.as_ref().map(|seen| step.content(seen)) && current != Some(step.content(&object)) {
            step.decide(Action::Keep, "it has changed in the meantime");
            return Ok(());
        }
        match pool.send(Method::PUT, &step.path(), RESTORE, Some(&object)).await {
            Err(error) if code(&error) == Some(StatusCode::CONFLICT) && Instant::now() < deadline => {}
            written => return written.map(|written| step.live = Some(written)),
        }
    }
}

async fn link(pool: &Pool<'_>, step: &mut Step, deadline: Instant) -> anyhow::Result<()> {
    loop {
        let Some(live) = &step.live else {
            // The collector has deleted it since the plan was made.
            step.object.set(OWNERS, step.links.clone());
            return create(pool, step, deadline).await;
        };
        let mut references = owners(live).to_vec();
        let missing = step.links.iter().filter(|link| owners(live).iter().all(|owner| owner["uid"] != link["uid"]));
        references.extend(missing.cloned());
        let version = &live["metadata"]["resourceVersion"];
        let patch = json!({ "metadata": { "resourceVersion": version, "ownerReferences": references } });
        match pool.send(Method::PATCH, &step.path(), RESTORE, Some(&patch)).await {
            Err(error)
                if matches!(code(&error), Some(StatusCode::NOT_FOUND | StatusCode::CONFLICT))
                    && Instant::now() < deadline => {}
            patched => return patched.map(drop),
        }
        let seen = uid(live).to_owned();
        step.live = pool.get(&step.path()).await?;
        if step.live.as_ref().is_some_and(|live| uid(live) != seen) {
            step.decide(Action::Keep, "it was created again in the meantime");
            return Ok(());
        }
    }
}
