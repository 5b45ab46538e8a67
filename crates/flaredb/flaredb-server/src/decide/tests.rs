//! Drives one replica whose log applies each proposal at once, unless a test interferes.

use std::cell::{Cell, RefCell};

use flaredb_core::region::Region;
use flaredb_core::tso::compose;
use flaredb_core::txn::{Mutation, Prewrite, Reader};
use futures::FutureExt;
use kv_engine::{Engine, MemoryDisk};
use raft_host::{Committed, Payload, StateMachine};

use super::*;
use crate::machine::RegionMachine;
use crate::record::{Command, KeyRange, Split};
use crate::registry::RegionRegistry;
use crate::txn_record::Rollback;

const REGION: u64 = 1;
const LEADER: u64 = 1;
const FOLLOWER: u64 = 2;

/// What happens to the next decision on its way into the log.
enum Interference {
    /// It is forwarded to the leader of the next term.
    NewTerm,
    /// Another store's command is applied first.
    Command(TxnAction),
    /// The request times out, and the entry is kept in `Fixture::delayed`.
    Timeout,
    /// The request never ends.
    Stall,
}

struct Fixture {
    tables: Tables,
    registry: Arc<RegionRegistry>,
    machine: RefCell<RegionMachine>,
    store: Cell<u64>,
    term: Cell<u64>,
    last_ts: Cell<u64>,
    driver_calls: Cell<u64>,
    interference: Cell<Option<Interference>>,
    delayed: Cell<Option<CommandAction>>,
}

impl Replica for Fixture {
    const TWO_ROUND_COMMITS: u32 = 1;

    fn store_id(&self) -> u64 {
        self.store.get()
    }

    fn region_id(&self) -> u64 {
        REGION
    }

    fn tables(&self) -> &Tables {
        &self.tables
    }

    fn sessions(&self) -> &Sessions {
        &self.registry.sessions
    }

    fn may_decide(&self) -> bool {
        true
    }

    fn leader_term(&self) -> Result<u64, Refusal> {
        Ok(self.term.get())
    }

    fn view(&self) -> Result<ReadView, Refusal> {
        let snapshot = self.tables.snapshot()?;
        let region = self.tables.region_in(&snapshot, REGION)?.unwrap();
        Ok(ReadView { snapshot, region })
    }

    async fn propose(&self, action: CommandAction) -> Result<Outcome, Refusal> {
        if matches!(action, CommandAction::Decision(_)) {
            match self.interference.take() {
                None => {}
                Some(Interference::NewTerm) => self.term.set(self.term.get() + 1),
                Some(Interference::Command(command)) => {
                    propose_command_now(self, command);
                }
                Some(Interference::Timeout) => {
                    self.delayed.set(Some(action));
                    return Err(Status::deadline_exceeded("the outcome is unknown").into());
                }
                Some(Interference::Stall) => {
                    self.delayed.set(Some(action));
                    return std::future::pending().await;
                }
            }
        }
        Ok(self.apply(action))
    }

    async fn read_barrier(&self) -> Result<(), Refusal> {
        Ok(())
    }

    async fn timestamp(&self) -> Result<u64, Refusal> {
        self.driver_calls.set(self.driver_calls.get() + 1);
        Ok(self.now())
    }

    async fn wait_for(&self, release: &Release) -> bool {
        release.has_happened()
    }
}

fn propose_command_now(fixture: &Fixture, action: TxnAction) {
    fixture.apply(CommandAction::Txn(TxnCommand { action: Some(action) }));
}

fn finish<T>(future: impl Future<Output = Result<T, Refusal>>) -> T {
    future.now_or_never().unwrap().unwrap()
}

fn prewrite(key: &'static str, start_ts: u64) -> Prewrite {
    let mutation = Mutation {
        key: key.into(),
        value: "value".into(),
        ..Mutation::default()
    };
    Prewrite {
        mutations: vec![mutation],
        primary: key.into(),
        start_ts,
        ..Prewrite::default()
    }
}

impl Fixture {
    /// Returns a leader that has already committed a transaction.
    fn new() -> Fixture {
        let tables = Tables::open(Engine::memory(&MemoryDisk::new())).unwrap();
        let region = Region {
            id: REGION,
            ..Region::default()
        };
        tables.bootstrap(&[region]).unwrap();
        let registry = Arc::<RegionRegistry>::default();
        let machine = RegionMachine::open(REGION, tables.clone(), registry.clone()).unwrap();
        let fixture = Fixture {
            tables,
            registry,
            machine: RefCell::new(machine),
            store: Cell::new(LEADER),
            term: Cell::new(1),
            last_ts: Cell::new(compose(1_000, 0)),
            driver_calls: Cell::new(0),
            interference: Cell::new(None),
            delayed: Cell::new(None),
        };
        assert_ne!(fixture.commit("first", fixture.now()).commit_ts, 0);
        fixture
    }

    fn now(&self) -> u64 {
        self.last_ts.set(self.last_ts.get() + 1);
        self.last_ts.get()
    }

    fn entry_count(&self) -> u64 {
        self.machine.borrow().applied_index()
    }

    fn apply(&self, action: CommandAction) -> Outcome {
        let command = Command {
            version: self.view().unwrap().region.epoch.version,
            now_s: 1,
            action: Some(action),
        };
        let data = command.encode_to_vec();
        assert!(data.len() <= MAX_ENTRY_BYTES);
        let entry = Committed {
            index: self.entry_count() + 1,
            term: self.term.get(),
            payload: Payload::Command(&data),
        };
        let mut responses = self.machine.borrow_mut().apply(&[entry]).unwrap();
        Outcome::decode(responses.remove(0)).unwrap()
    }

    /// Runs the first round of a one-phase commit or, if the prewrite asks for it, of an async commit.
    async fn commit_early(&self, prewrite: Prewrite) -> Result<TxnOutcome, Refusal> {
        let no_max_commit_ts = 0;
        let early_commit = EarlyCommit::for_prewrite(&prewrite, !prewrite.async_commit, no_max_commit_ts);
        execute(self, TxnAction::Prewrite(prewrite), early_commit.as_ref()).await
    }

    fn commit(&self, key: &'static str, start_ts: u64) -> TxnOutcome {
        finish(self.commit_early(prewrite(key, start_ts)))
    }

    fn read(&self, key: &'static str, ts: u64) -> Option<Bytes> {
        let keys = [Bytes::from(key)];
        let view = finish(view_at(self, ts, ReadKeys::Listed(&keys)));
        let mvcc = Mvcc::new(&self.tables, &view.snapshot);
        txn::get(&mvcc, &keys[0], ts, &[]).unwrap().unwrap()
    }

    fn lock(&self, key: &str) -> Option<txn::Lock> {
        let snapshot = self.tables.snapshot().unwrap();
        Mvcc::new(&self.tables, &snapshot).lock(key.as_bytes()).unwrap()
    }
}

#[test]
fn an_early_commit_takes_one_entry_and_follows_every_read() {
    let leader = Fixture::new();
    let entry_count = leader.entry_count();
    let driver_calls = leader.driver_calls.get();
    let one_phase_start_ts = leader.now();
    let async_start_ts = leader.now();
    let read_ts = leader.now();
    assert_eq!(leader.read("a", read_ts), None);
    assert_eq!(leader.read("a", NEWEST_TS), None);

    assert_eq!(leader.commit("a", one_phase_start_ts).commit_ts, read_ts + 1);
    assert_eq!(leader.lock("a"), None);
    let async_prewrite = Prewrite {
        async_commit: true,
        ..prewrite("b", async_start_ts)
    };
    let outcome = finish(leader.commit_early(async_prewrite));
    assert_eq!(outcome.min_commit_ts(), read_ts + 1);
    assert!(leader.lock("b").unwrap().sealed);

    // A conflict changes nothing, and needs no entry.
    assert!(leader.commit("a", read_ts).errors[0].conflict.is_some());
    assert_eq!(leader.entry_count(), entry_count + 2);
    assert_eq!(leader.driver_calls.get(), driver_calls);
}

#[test]
fn a_commit_timestamp_may_be_the_next_start_timestamp() {
    let leader = Fixture::new();
    let commit_ts = leader.commit("a", leader.now()).commit_ts;
    assert_eq!(leader.now(), commit_ts);
    assert_eq!(leader.commit("a", commit_ts).commit_ts, commit_ts + 1);

    // A commit that overwrites a rollback record still stops the transaction that was rolled back.
    let start_ts = leader.now();
    let rolled_back_ts = leader.now();
    let rollback = Rollback {
        keys: vec!["b".into()],
        start_ts: rolled_back_ts,
    };
    finish(execute(&leader, TxnAction::Rollback(rollback), None));
    assert_eq!(leader.commit("b", start_ts).commit_ts, rolled_back_ts);
    assert!(leader.commit("b", rolled_back_ts).errors[0].conflict.is_some());
}

#[test]
fn a_forced_lock_does_not_hide_a_commit_from_the_next_transaction() {
    let leader = Fixture::new();
    leader.commit("other", leader.now());
    let waiter_ts = leader.now();
    let writer_ts = leader.now();
    let read_ts = leader.now();
    leader.read("a", read_ts);
    let unissued_ts = leader.commit("a", writer_ts).commit_ts;
    assert_eq!(unissued_ts, read_ts + 1);

    let lock = PessimisticLock {
        keys: vec!["a".into()],
        primary: "a".into(),
        start_ts: waiter_ts,
        for_update_ts: unissued_ts,
        ..PessimisticLock::default()
    };
    assert!(finish(retry_forced_lock(&leader, lock)).errors.is_empty());
    leader.commit("b", read_ts);
    assert!(leader.read("b", leader.now()).is_some());
}

#[test]
fn a_read_in_the_far_future_does_not_move_commits_there() {
    let leader = Fixture::new();
    let start_ts = leader.now();
    let read_ts = leader.now();
    leader.read("a", read_ts);
    leader.read("a", NEWEST_TS - 1);
    assert!(leader.commit("a", start_ts).commit_ts > read_ts);
    assert!(leader.read("a", leader.now()).is_some());
}

#[test]
fn a_new_term_or_version_needs_a_new_timestamp() {
    let new_term = |leader: &Fixture| leader.interference.set(Some(Interference::NewTerm));
    let split = |leader: &Fixture| {
        leader.apply(CommandAction::Split(Split {
            split_key: "m".into(),
            new_region_id: REGION + 1,
        }));
    };
    for change in [new_term, split] {
        let leader = Fixture::new();
        let start_ts = leader.now();
        let unseen_read_ts = leader.now();
        change(&leader);
        assert!(leader.commit("a", start_ts).commit_ts > unseen_read_ts);
        assert_eq!(leader.read("a", unseen_read_ts), None);
    }
}

#[test]
fn a_command_outdates_the_decisions_in_flight() {
    let leader = Fixture::new();
    let other = TxnAction::Prewrite(prewrite("a", leader.now()));
    leader.interference.set(Some(Interference::Command(other)));
    assert!(leader.commit("a", leader.now()).errors[0].locked.is_some());

    let destroy = TxnAction::Destroy(KeyRange::default());
    finish(execute(&leader, destroy, None));
    assert_eq!(leader.lock("a"), None);
}

#[test]
fn a_decision_in_doubt_cannot_be_applied_after_a_read_has_missed_it() {
    for (interference, is_cancelled) in [
        (Interference::Timeout, false),
        (Interference::Stall, true),
        (Interference::Stall, false),
    ] {
        let leader = Fixture::new();
        leader.interference.set(Some(interference));
        let mut request = Box::pin(leader.commit_early(prewrite("a", leader.now())));
        assert!(
            request
                .as_mut()
                .now_or_never()
                .is_none_or(|result| result.is_err())
        );
        if is_cancelled {
            drop(request);
        }
        let read_ts = leader.now();
        assert_eq!(leader.read("a", read_ts), None);
        leader.apply(leader.delayed.take().unwrap());
        assert_eq!(leader.read("a", read_ts), None);
    }
}

#[test]
fn a_read_on_a_follower_suspends_commits_in_one_round() {
    let replica = Fixture::new();
    let start_ts = replica.now();
    let read_ts = replica.now();

    // The follower shares the leader's tables, but not its session.
    let follower = Fixture {
        registry: Arc::default(),
        store: Cell::new(FOLLOWER),
        ..replica
    };
    assert_eq!(follower.read("a", read_ts), None);
    let entry_count = follower.entry_count();
    assert_eq!(follower.read("b", read_ts), None);
    assert_eq!(follower.entry_count(), entry_count);

    let leader = Fixture {
        registry: replica.registry,
        store: Cell::new(LEADER),
        ..follower
    };
    assert!(!leader.commit("a", start_ts).has_committed_early());
    assert!(leader.lock("a").is_some());
    assert!(leader.commit("b", start_ts).commit_ts > read_ts);
}

#[test]
fn a_decision_that_outgrows_an_entry_is_replaced_by_its_command() {
    let leader = Fixture::new();
    // Every lock repeats the primary key, which the command holds once.
    let primary_bytes = MAX_ENTRY_BYTES / 2;
    let mut request = prewrite("a", leader.now());
    request.primary = vec![0; primary_bytes].into();
    request.mutations.extend(prewrite("b", 0).mutations);
    let outcome = finish(execute(&leader, TxnAction::Prewrite(request), None));
    assert_eq!(outcome.errors, []);
    assert!(leader.lock("b").is_some());
}
