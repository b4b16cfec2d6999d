//! The counts of one period: exact totals, and the heaviest clients, objects and steps.

use std::cmp::Reverse;
use std::time::Duration;

use super::keys::{ClientKey, Name, ObjectKey, Operation, StepKey, UserAgent, UserKey};
use super::report::{ClientActivity, HotObject, ReplicaActivity, SlowStep, Usage, VARIOUS_AGENTS, Writer};
use super::sketch::{Contributors, HeavyHitters, Row, Sum, Weighted};

/// CPU time, requests, bytes, open requests and rejections.
pub(super) const CLIENT_DIMENSIONS: usize = 5;

type ClientTable = HeavyHitters<ClientKey, ClientCounts, CLIENT_DIMENSIONS>;
type ClientRow = Row<ClientKey, ClientCounts, CLIENT_DIMENSIONS>;
type UserTable = HeavyHitters<UserKey, EvictedClients, CLIENT_DIMENSIONS>;
type ObjectTable = HeavyHitters<ObjectKey, ObjectCounts, 2>;
type StepTable = HeavyHitters<StepKey, StepTotals, 1>;

/// The maximum number of rows in each table.
#[derive(Clone, Copy)]
pub(super) struct Capacity {
    pub clients: usize,
    pub users: usize,
    pub objects: usize,
    pub steps: usize,
}

impl Capacity {
    /// For the buffer of a shard, which is emptied before it would evict a row.
    pub const BUFFER: Capacity = Capacity { clients: 16, users: 0, objects: 4, steps: 0 };
    /// For tables that are being added to.
    pub const OPEN: Capacity = Capacity { clients: 160, users: 48, objects: 80, steps: 32 };
    /// For a period that has ended.
    pub const CLOSED: Capacity = Capacity { clients: 35, users: 10, objects: 10, steps: 12 };
    const REPORTED: Capacity = Capacity { clients: 60, users: 0, objects: 20, steps: 20 };

    pub const fn bytes(self) -> usize {
        self.clients * ClientTable::ROW_BYTES
            + self.users * UserTable::ROW_BYTES
            + self.objects * ObjectTable::ROW_BYTES
            + self.steps * StepTable::ROW_BYTES
    }
}

impl Sum for Usage {
    fn add(&mut self, other: &Usage) {
        self.cpu_seconds += other.cpu_seconds;
        self.requests += other.requests;
        self.received_bytes += other.received_bytes;
        self.sent_bytes += other.sent_bytes;
        self.watches += other.watches;
        self.running += other.running;
        self.throttled += other.throttled;
        self.denied += other.denied;
        self.failed += other.failed;
        self.slow += other.slow;
    }
}

impl Weighted<CLIENT_DIMENSIONS> for Usage {
    fn weights(&self) -> [u64; CLIENT_DIMENSIONS] {
        let bytes = self.received_bytes + self.sent_bytes;
        let rejections = self.throttled + self.denied + self.failed;
        [cpu_nanos(self), self.requests, bytes, self.watches + self.running, rejections]
    }
}

fn cpu_nanos(usage: &Usage) -> u64 {
    (usage.cpu_seconds * 1e9) as u64
}

#[derive(Clone, Copy)]
struct ClientCounts {
    usage: Usage,
    operations: Contributors<Operation, (), 3>,
}

impl Sum for ClientCounts {
    fn add(&mut self, other: &ClientCounts) {
        self.usage.add(&other.usage);
        self.operations.add(&other.operations);
    }
}

impl Weighted<CLIENT_DIMENSIONS> for ClientCounts {
    fn weights(&self) -> [u64; CLIENT_DIMENSIONS] {
        self.usage.weights()
    }
}

/// The sum of a user's rows that the client table has evicted. It shows a heavy user who keeps changing the user agent.
#[derive(Clone, Copy)]
struct EvictedClients {
    agent: UserAgent,
    counts: ClientCounts,
}

impl Sum for EvictedClients {
    fn add(&mut self, other: &EvictedClients) {
        if self.agent != other.agent {
            self.agent = Name::new(VARIOUS_AGENTS);
        }
        self.counts.add(&other.counts);
    }
}

impl Weighted<CLIENT_DIMENSIONS> for EvictedClients {
    fn weights(&self) -> [u64; CLIENT_DIMENSIONS] {
        self.counts.weights()
    }
}

#[derive(Clone, Copy)]
pub(super) struct WriteCounts {
    pub writes: u64,
    pub conflicts: u64,
}

impl Sum for WriteCounts {
    fn add(&mut self, other: &WriteCounts) {
        self.writes += other.writes;
        self.conflicts += other.conflicts;
    }
}

#[derive(Clone, Copy)]
struct ObjectCounts {
    total: WriteCounts,
    writers: Contributors<ClientKey, WriteCounts, 3>,
}

impl Sum for ObjectCounts {
    fn add(&mut self, other: &ObjectCounts) {
        self.total.add(&other.total);
        self.writers.add(&other.writers);
    }
}

impl Weighted<2> for ObjectCounts {
    fn weights(&self) -> [u64; 2] {
        [self.total.writes, self.total.conflicts]
    }
}

/// The numbers of a [`SlowStep`].
#[derive(Clone, Copy, Default)]
pub(super) struct StepCounts {
    pub time: Duration,
    pub requests: u64,
    pub waiting: u64,
}

#[derive(Clone, Copy)]
struct StepTotals {
    counts: StepCounts,
    sources: Contributors<(ClientKey, Operation), (), 2>,
}

impl Sum for StepTotals {
    fn add(&mut self, other: &StepTotals) {
        self.counts.time += other.counts.time;
        self.counts.requests += other.counts.requests;
        self.counts.waiting += other.counts.waiting;
        self.sources.add(&other.sources);
    }
}

impl Weighted<1> for StepTotals {
    fn weights(&self) -> [u64; 1] {
        [self.counts.time.as_micros() as u64]
    }
}

pub(super) struct Tables {
    pub totals: Usage,
    /// The number of requests that were slow enough for the log.
    pub very_slow: u64,
    clients: ClientTable,
    users: UserTable,
    objects: ObjectTable,
    steps: StepTable,
}

impl Tables {
    pub fn new(capacity: Capacity) -> Tables {
        Tables {
            totals: Usage::default(),
            very_slow: 0,
            clients: HeavyHitters::new(capacity.clients),
            users: HeavyHitters::new(capacity.users),
            objects: HeavyHitters::new(capacity.objects),
            steps: HeavyHitters::new(capacity.steps),
        }
    }

    pub fn add_usage(&mut self, client: &ClientKey, operation: &Operation, usage: Usage) {
        self.totals.add(&usage);
        // An idle watch takes no CPU time, but may be all that its client does.
        let operations = Contributors::one(*operation, (), cpu_nanos(&usage).max(1));
        self.add_client_row(&Row::new(*client, ClientCounts { usage, operations }));
    }

    pub fn add_write(&mut self, object: ObjectKey, client: &ClientKey, counts: WriteCounts) {
        let writers = Contributors::one(*client, counts, counts.writes + counts.conflicts);
        self.objects.add(&Row::new(object, ObjectCounts { total: counts, writers }), |_| {});
    }

    pub fn add_step(&mut self, step: StepKey, client: &ClientKey, operation: &Operation, counts: StepCounts) {
        let sources = Contributors::one((*client, *operation), (), counts.time.as_micros() as u64);
        self.steps.add(&Row::new(step, StepTotals { counts, sources }), |_| {});
    }

    fn add_client_row(&mut self, row: &ClientRow) {
        self.clients.add(row, |evicted| add_to_user(&mut self.users, evicted));
    }

    pub fn merge(&mut self, other: &Tables) {
        self.totals.add(&other.totals);
        self.very_slow += other.very_slow;
        other.clients.rows().iter().for_each(|row| self.add_client_row(row));
        other.users.rows().iter().for_each(|row| self.users.add(row, |_| {}));
        other.objects.rows().iter().for_each(|row| self.objects.add(row, |_| {}));
        other.steps.rows().iter().for_each(|row| self.steps.add(row, |_| {}));
    }

    /// Moves all counts to other tables, and keeps the memory.
    pub fn drain_into(&mut self, other: &mut Tables) {
        other.merge(self);
        self.totals = Usage::default();
        self.very_slow = 0;
        self.clients.clear();
        self.users.clear();
        self.objects.clear();
        self.steps.clear();
    }

    /// Whether another client or object would evict rows.
    pub fn is_full(&self) -> bool {
        self.clients.is_full() || self.objects.is_full()
    }

    /// Keeps only the heaviest rows.
    pub fn shrink(&mut self, capacity: Capacity) {
        self.clients.shrink(capacity.clients, |evicted| add_to_user(&mut self.users, evicted));
        self.users.shrink(capacity.users, |_| {});
        self.objects.shrink(capacity.objects, |_| {});
        self.steps.shrink(capacity.steps, |_| {});
    }

    pub fn allocated_bytes(&self) -> usize {
        self.clients.allocated_bytes()
            + self.users.allocated_bytes()
            + self.objects.allocated_bytes()
            + self.steps.allocated_bytes()
    }

    /// Builds a report, without the replica's name. `covered` is the length of the period.
    pub fn into_report(mut self, covered: Duration) -> ReplicaActivity {
        self.clients.shrink(Capacity::REPORTED.clients, |evicted| add_to_user(&mut self.users, evicted));
        self.objects.shrink(Capacity::REPORTED.objects, |_| {});
        self.steps.shrink(Capacity::REPORTED.steps, |_| {});

        let mut clients: Vec<_> = self.clients_with_evicted().rows().iter().map(report_client).collect();
        let mut objects: Vec<_> = self.objects.rows().iter().map(report_object).collect();
        let mut slow_steps: Vec<_> = self.steps.rows().iter().map(report_step).collect();
        clients.sort_by_key(|client| Reverse(cpu_nanos(&client.usage)));
        objects.sort_by_key(|object| Reverse(object.writes + object.conflicts));
        slow_steps.sort_by(|left, right| right.seconds.total_cmp(&left.seconds));

        let seconds = covered.as_secs_f64();
        ReplicaActivity { seconds, totals: self.totals, clients, objects, slow_steps, ..ReplicaActivity::default() }
    }

    /// The client table, completed by the sums of its evicted rows.
    fn clients_with_evicted(&self) -> ClientTable {
        let mut all = ClientTable::new(self.clients.rows().len() + self.users.rows().len());
        self.clients.rows().iter().for_each(|row| all.add(row, |_| {}));
        for Row { key: user, value: EvictedClients { agent, counts }, .. } in self.users.rows() {
            all.add(&Row::new(ClientKey { user: *user, agent: *agent, address: None }, *counts), |_| {});
        }
        all
    }
}

fn add_to_user(users: &mut UserTable, evicted: &ClientRow) {
    let value = EvictedClients { agent: evicted.key.agent, counts: evicted.value };
    users.add(&Row::new(evicted.key.user, value), |_| {});
}

fn report_client(row: &ClientRow) -> ClientActivity {
    let operation = row.value.operations.heaviest();
    ClientActivity {
        client: row.key.report(),
        usage: row.value.usage,
        verb: operation.map(|operation| operation.verb.to_string()).unwrap_or_default(),
        resource: operation.map(|operation| operation.resource.to_string()).unwrap_or_default(),
    }
}

fn report_object(row: &Row<ObjectKey, ObjectCounts, 2>) -> HotObject {
    let mut writers = Vec::new();
    for writer in row.value.writers.iter() {
        let WriteCounts { writes, conflicts } = writer.value;
        writers.push(Writer { client: writer.key.report(), writes, conflicts });
    }
    writers.sort_by_key(|writer| Reverse(writer.writes + writer.conflicts));

    HotObject {
        resource: row.key.resource.to_string(),
        namespace: row.key.namespace.to_string(),
        name: row.key.name.to_string(),
        writes: row.value.total.writes,
        conflicts: row.value.total.conflicts,
        writers,
    }
}

fn report_step(row: &Row<StepKey, StepTotals, 1>) -> SlowStep {
    let StepCounts { time, requests, waiting } = row.value.counts;
    let (client, operation) = row.value.sources.heaviest().copied().unzip();
    SlowStep {
        step: row.key.label.to_owned(),
        name: row.key.name.to_string(),
        seconds: time.as_secs_f64(),
        requests,
        waiting,
        client: client.map(|client| client.report()).unwrap_or_default(),
        verb: operation.map(|operation| operation.verb.to_string()).unwrap_or_default(),
        resource: operation.map(|operation| operation.resource.to_string()).unwrap_or_default(),
    }
}
