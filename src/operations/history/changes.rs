//! Serves a page of changes as JSON. Pages run from the newest to the oldest changes, and `continue` selects the next one.

use std::collections::BTreeSet;

use http::Response;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::time::unix_micros;
use kontiki_history::{Entry, Kind, Listing, Place, Position, Reader, Version};
use kontiki_server::paths::download;
use serde_json::{Value, json};

use super::access::Team;
use super::versions::{Summary, hide_values, is_secret, parse, summarize};
use super::{HistoryRequest, format_time, gone, key_to_json, refuse_future};
use kontiki_resources::respond::Body;

const DEFAULT_LIMIT: usize = 1000;
const MAX_LIMIT: usize = 10_000;

pub async fn answer(request: HistoryRequest<'_>) -> Result<Response<Body>> {
    let HistoryRequest { query, shows_secrets, .. } = request;
    let since = request.time("since")?;
    let until = request.time("until")?;
    let has_objects = query.flag("objects");
    let limit = query.get("limit").map_or(Some(DEFAULT_LIMIT), |limit| limit.parse().ok());
    let wrong_limit = || ApiError::bad_request(format!("limit must be a number from 1 to {MAX_LIMIT}"));
    let limit = limit.filter(|limit| (1..=MAX_LIMIT).contains(limit)).ok_or_else(wrong_limit)?;
    if has_objects && request.selector.key().is_none() {
        return Err(ApiError::bad_request("the objects parameter needs a resource and a name"));
    }
    if since.zip(until).is_some_and(|(since, until)| since > until) {
        return Err(ApiError::bad_request("the period ends before it begins"));
    }

    let mut listing = Listing {
        since: since.unwrap_or(0),
        until: until.unwrap_or(u64::MAX),
        user: query.text("user").to_owned(),
        status: query.flag("status"),
        from: query.get("continue").filter(|text| !text.is_empty()).map(parse_continue_token).transpose()?,
        condense: if has_objects { None } else { Some(summarize) },
        ..Listing::of(request.selector.clone(), limit)
    };
    let is_restricted = request.team.is_some();
    let team = request.team.clone().filter(|_| query.flag("hidden"));

    let page = request.read(move |mut reader, permit| {
        [since, until].into_iter().flatten().try_for_each(|time| refuse_future(&reader, time))?;
        let resource = &listing.selector.resource;
        if !reader.lists(resource) {
            return Err(ApiError::bad_request(format!("{resource} are not recorded; --history-include adds them")));
        }
        listing.status |= reader.included.status;
        let (entries, next) = reader.page(&listing).map_err(gone)?;
        let mut head = json!({
            "completeSince": format_time(reader.begins),
            "now": format_time(unix_micros()),
            "revision": reader.view.revision(),
            "more": next.is_some(),
        });
        if let Some(Position { revision, listed }) = next {
            head["continue"] = format!("{revision}.{listed}").into();
        }
        if is_restricted {
            head["restricted"] = true.into();
        }
        if let Some(team) = team {
            head["hidden"] = hidden_resources(&mut reader, team, listing)?;
        }
        Ok((head.to_string(), entries, permit))
    });
    let (head, entries, permit) = page.await?;

    // Decoded changes take many times their size, so each is encoded when the client reads it.
    let changes = entries.into_iter().enumerate().map(move |(index, entry)| {
        // Moves the permit into the response body, so that it is held until the download ends.
        let _ = &permit;
        format!("{}\n{}", if index == 0 { "" } else { "," }, entry_to_json(&entry, has_objects, shows_secrets))
    });
    let head = format!("{},\"changes\":[", head.trim_end_matches('}'));
    Ok(download(
        "application/json",
        [head].into_iter().chain(changes).chain(["\n]}\n".to_owned()]).map(|text| Ok(text.into_bytes())),
    ))
}

/// Names the resources whose changes a namespace-restricted user can't see, and reveals nothing else about them. `kontiki undo`
/// needs this to tell whether it is complete.
fn hidden_resources(reader: &mut Reader, team: Team, mut listing: Listing) -> Result<Value> {
    reader.restrict(&team.namespace, team.hidden).map_err(gone)?;
    let user = std::mem::take(&mut listing.user);
    // Filtering by name would reveal which hidden objects exist.
    listing.selector.name.clear();
    listing.limit = MAX_LIMIT;
    listing.from = None;
    let mut created = BTreeSet::new();
    let mut changed = BTreeSet::new();
    let mut collected = BTreeSet::new();
    loop {
        let (entries, next) = reader.page(&listing).map_err(gone)?;
        for Entry { change, impersonator, .. } in entries.iter().filter(|entry| !entry.is_status && !entry.is_purge) {
            let resource = || Place::of(&change.key).resource.to_owned();
            if user.is_empty() || user == change.user || impersonator.as_ref() == Some(&user) {
                let kinds = if change.kind == Kind::Added { &mut created } else { &mut changed };
                kinds.insert(resource());
            }
            if change.kind == Kind::Deleted {
                let Summary { metadata, needs } = parse(&change.before);
                collected.extend((!metadata.owner_references.is_empty() || !needs.is_null()).then(resource));
            }
        }
        listing.from = next;
        if listing.from.is_none() {
            return Ok(json!({ "created": created, "changed": changed, "collected": collected }));
        }
    }
}

/// Parses a `continue` token: the revision, a dot, and the number of that revision's changes already listed.
fn parse_continue_token(text: &str) -> Result<Position> {
    let parse = |(revision, listed): (&str, &str)| {
        Some(Position { revision: revision.parse().ok()?, listed: listed.parse().ok()? })
    };
    text.split_once('.')
        .and_then(parse)
        .ok_or_else(|| ApiError::bad_request("continue must be the token from the previous page"))
}

fn entry_to_json(entry: &Entry, has_objects: bool, shows_secrets: bool) -> Value {
    let Entry { change, after, .. } = entry;
    let (kind, default_verb) = match change.kind {
        _ if entry.is_purge => ("PURGED", "purge"),
        Kind::Added => ("ADDED", "create"),
        Kind::Modified => ("MODIFIED", "update"),
        Kind::Deleted => ("DELETED", "delete"),
    };
    let mut json = key_to_json(&change.key);
    json["time"] = format_time(change.time).into();
    json["revision"] = change.revision.into();
    json["user"] = change.user.as_str().into();
    json["verb"] = if change.verb.is_empty() { default_verb } else { &change.verb }.into();
    json["type"] = kind.into();
    let Summary { metadata, needs } = parse(if change.kind == Kind::Added { after } else { &change.before });
    let is_purged = entry.is_purge || has_objects && [&change.before, after].contains(&&Version::Purged);
    for (field, is_set, value) in [
        ("impersonator", entry.impersonator.is_some(), json!(entry.impersonator)),
        ("statusOnly", entry.is_status, json!(true)),
        ("purged", is_purged, json!(true)),
        ("uid", !metadata.uid.is_empty(), json!(metadata.uid)),
        ("labels", !metadata.labels.is_empty(), json!(metadata.labels)),
        ("owners", !metadata.owner_references.is_empty(), json!(metadata.owner_references)),
        ("needs", !has_objects && !needs.is_null(), needs),
        ("deleting", metadata.deletion_timestamp.is_some(), json!(true)),
    ] {
        if is_set {
            json[field] = value;
        }
    }

    if has_objects && !is_purged {
        let mut before = parse(&change.before);
        let mut after = parse(after);
        if is_secret(&change.key) && !shows_secrets {
            hide_values(&mut after, &before);
            hide_values(&mut before, &Value::Null);
        }
        json["before"] = before;
        json["after"] = after;
    }
    json
}
