//! Lets concurrent lists and watches share their calls to conversion webhooks.
//!
//! The cache has an object only after the webhook has answered, but one event wakes all its watches at once. So a reader
//! joins the calls in flight for its objects, and starts one call for the rest.
//!
//! A call is a task of its own, charged to the client that started it. It is canceled when its last reader has left, so
//! the limits on requests also bound the calls in flight.

use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, LazyLock, Weak};

use kontiki_api::discovery::Resource;
use kontiki_api::error::{ApiError, Result};
use kontiki_base::metrics::{Counted, gauge};
use kontiki_limits::meter::{self, Step};
use kontiki_limits::{compute, scheduler};
use kontiki_outgoing::conversion::Call;
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::watch;

use super::cache::{Content, Form};
use super::{Derived, Source, cached_or_encode, encode_json};
use crate::stored;

/// A reader whose shared call has failed tries once more, with only its own objects.
const MAX_ATTEMPTS: usize = 2;

/// The objects that are being converted. There is one such map in a process, as there is one cache.
static IN_FLIGHT: LazyLock<Mutex<HashMap<ConversionId, PositionInCall>>> = LazyLock::new(Mutex::default);

static WAITING: LazyLock<IntGauge> = LazyLock::new(|| {
    gauge("kontiki_conversion_readers_waiting", "Number of gets, lists and watches that wait for a conversion webhook.")
});
kontiki_base::catalog_metrics!(WAITING);

/// Identifies an object and its target version by their addresses. The [`Registration`] keeps both allocated.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct ConversionId {
    slot: usize,
    resource: usize,
    sharing: Sharing,
}

/// Which readers may share a call.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Sharing {
    All,
    /// Only readers of the same list of objects, which has this hash.
    SameObjects(u64),
}

struct PositionInCall {
    call: Weak<SharedCall>,
    position: usize,
}

/// The outcome of a call, once it has ended.
type SharedCall = watch::Receiver<Option<Arc<CallOutcome>>>;

struct CallOutcome {
    object_count: usize,
    /// The converted objects by their position. Objects that can't be decoded are missing.
    converted: Result<HashMap<usize, Arc<Derived>>>,
}

/// The objects that one reader needs from one call.
struct Interest {
    call: Arc<SharedCall>,
    positions: HashSet<usize>,
    sources: Vec<Source>,
}

/// Converts one batch of objects to the version of the resource. Returns them in any order.
///
/// `new_call` decodes the webhook's CA bundle and looks up its client, so only a reader that starts a call runs it.
pub(super) async fn convert(
    new_call: &impl Fn() -> Call,
    resource: &Arc<Resource>,
    batch: &[Source],
) -> Result<Vec<Arc<Derived>>> {
    let mut ready = Vec::with_capacity(batch.len());
    let mut interests = join_calls(new_call, resource, batch, Sharing::All, &mut ready);
    let _waiting = Counted::new(WAITING.clone());
    let _metered =
        meter::waiting_for_webhook(Step::ConversionWebhook, &format!("{}.{}", resource.kind, resource.group));

    let mut retried = Vec::new();
    for attempt in 1..=MAX_ATTEMPTS {
        let may_retry = attempt < MAX_ATTEMPTS;
        for interest in std::mem::take(&mut interests) {
            let outcome = compute::wait(outcome_of(&interest.call)).await?;
            let had_other_objects = interest.positions.len() < outcome.object_count;
            match &outcome.converted {
                Ok(objects) => {
                    ready.extend(interest.positions.iter().filter_map(|position| objects.get(position)).cloned())
                }
                // The webhook may have rejected an object that this reader didn't ask for.
                Err(_) if may_retry && had_other_objects => retried.extend(interest.sources),
                Err(error) => return Err(error.clone()),
            }
        }
        if may_retry && !retried.is_empty() {
            retried.sort_by_key(slot_address);
            let mut hasher = DefaultHasher::new();
            retried.iter().for_each(|source| slot_address(source).hash(&mut hasher));
            interests = join_calls(new_call, resource, &retried, Sharing::SameObjects(hasher.finish()), &mut ready);
        }
    }
    Ok(ready)
}

async fn outcome_of(call: &SharedCall) -> Result<Arc<CallOutcome>> {
    let mut call = call.clone();
    let outcome = call.wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
    outcome.ok_or_else(|| ApiError::internal("the call to the conversion webhook was aborted"))
}

/// The address of the object's cache slot, which identifies the object. `None` for the response to a get or a
/// write, which is never shared.
fn slot_address(source: &Source) -> Option<usize> {
    source.slot().map(|slot| std::ptr::from_ref(slot).addr())
}

/// Adds the cached objects to `ready`, joins the calls in flight, and starts a call for the remaining objects.
fn join_calls(
    new_call: &impl Fn() -> Call,
    resource: &Arc<Resource>,
    sources: &[Source],
    sharing: Sharing,
    ready: &mut Vec<Arc<Derived>>,
) -> Vec<Interest> {
    let (sender, receiver) = watch::channel(None);
    let own_call = Arc::new(receiver);
    let mut registration =
        Registration { call: Arc::downgrade(&own_call), resource: resource.clone(), sharing, sources: Vec::new() };
    let mut interests = HashMap::new();

    let mut in_flight = IN_FLIGHT.lock();
    for source in sources {
        // Checked under the lock: a call fills the cache before it removes its objects from the map.
        if let Some(cached) = source.slot().and_then(|slot| slot.find(resource, Form::Json)) {
            ready.push(cached);
            continue;
        }

        let id = registration.id_of(source);
        let entry = id.and_then(|id| in_flight.get(&id));
        let running = entry.and_then(|entry| Some((entry.call.upgrade()?, entry.position)));
        let (call, position) = running.unwrap_or_else(|| {
            let position = registration.sources.len();
            registration.sources.push(source.clone());
            in_flight.extend(id.map(|id| (id, PositionInCall { call: registration.call.clone(), position })));
            (own_call.clone(), position)
        });

        let entry = interests.entry(Arc::as_ptr(&call));
        let interest = entry.or_insert_with(|| Interest { call, positions: HashSet::new(), sources: Vec::new() });
        interest.positions.insert(position);
        interest.sources.push(source.clone());
    }
    drop(in_flight);

    if !registration.sources.is_empty() {
        scheduler::spawn(run_call(new_call(), registration, sender));
    }
    interests.into_values().collect()
}

/// The objects of a call. They leave [`IN_FLIGHT`] when this is dropped, however the call has ended.
struct Registration {
    call: Weak<SharedCall>,
    resource: Arc<Resource>,
    sharing: Sharing,
    sources: Vec<Source>,
}

impl Registration {
    fn id_of(&self, source: &Source) -> Option<ConversionId> {
        let resource = Arc::as_ptr(&self.resource).addr();
        Some(ConversionId { slot: slot_address(source)?, resource, sharing: self.sharing })
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut in_flight = IN_FLIGHT.lock();
        for id in self.sources.iter().filter_map(|source| self.id_of(source)) {
            // If all readers have left, a new call may have taken over the object.
            if in_flight.get(&id).is_some_and(|entry| entry.call.ptr_eq(&self.call)) {
                in_flight.remove(&id);
            }
        }
        if in_flight.is_empty() {
            in_flight.shrink_to_fit();
        }
    }
}

async fn run_call(webhook: Call, registration: Registration, readers: watch::Sender<Option<Arc<CallOutcome>>>) {
    let converted = tokio::select! {
        biased;
        () = readers.closed() => return,
        converted = call_webhook(&webhook, registration.resource.clone(), registration.sources.clone()) => converted,
    };
    let object_count = registration.sources.len();
    // First, so that a client that retries after a failure gets a new call.
    drop(registration);
    readers.send_replace(Some(Arc::new(CallOutcome { object_count, converted })));
}

/// Converts the objects, and adds the results to the cache.
async fn call_webhook(
    webhook: &Call,
    resource: Arc<Resource>,
    sources: Vec<Source>,
) -> Result<HashMap<usize, Arc<Derived>>> {
    let decoded_resource = resource.clone();
    let decode = move |(position, source): (usize, Source)| {
        let mut object = source.decode().ok()?;
        stored::restore_type(&decoded_resource, &mut object);
        // Prune and default by the CRD's current schema.
        decoded_resource.definition()?.refresh(&mut object);
        Some(((position, source), object))
    };
    let (sent, objects): (Vec<_>, Vec<_>) =
        compute::run(move || sources.into_iter().enumerate().filter_map(decode).unzip()).await;

    let objects = webhook.convert(objects).await?;

    compute::run(move || {
        let mut converted = HashMap::with_capacity(sent.len());
        for ((position, source), object) in sent.into_iter().zip(objects) {
            let encode = || Ok(Content::Bytes(encode_json(&object)?.into()));
            converted.insert(position, cached_or_encode(&resource, &source, Form::Json, encode)?);
        }
        Ok(converted)
    })
    .await
}
