//! Tests of file system freezing and clock setting against a simulated guest agent.

use plasmavmc_hypervisor::BootProgress;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixListener;
use tokio::sync::watch;

use super::*;

const FILE_SYSTEM_COUNT: u32 = 2;

#[derive(Debug, Default)]
struct SimulatedGuest {
    frozen: bool,
    /// The guest freezes, but does not reply to the freeze command.
    loses_reply: bool,
    clock_sets: u32,
}

struct Fixture {
    guests: Guests,
    guest: Arc<Guest>,
    guest_state: watch::Sender<SimulatedGuest>,
    tasks: Tasks,
    _directory: tempfile::TempDir,
}

impl Fixture {
    fn new(state: SimulatedGuest) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let tasks = Tasks::new();
        let guests = Guests::default();
        let listener = UnixListener::bind(directory.path().join("qga.sock")).unwrap();
        let guest_state = watch::Sender::new(state);
        let simulated = guest_state.clone();
        tasks.spawn("simulated guest agent", Kind::Background, async move {
            loop {
                let mut stream = BufReader::new(listener.accept().await?.0);
                let mut line = Vec::new();
                while let Ok(1..) = stream.read_until(b'\n', &mut line).await {
                    // The client sends the byte 0xff before a synchronization request, to reset the parser.
                    let request = serde_json::from_slice(line.strip_prefix(b"\xff").unwrap_or(&line))?;
                    let mut reply = Vec::new();
                    simulated.send_modify(|state| reply = respond(state, &request));
                    let _ = stream.write_all(&reply).await;
                    line.clear();
                }
            }
        });
        let pid = 1;
        let guest = guests.add(&MachineId::try_from("web".to_owned()).unwrap(), pid, &tasks);
        guest.update(GuestProbe {
            running: true,
            channel: AgentChannel::Open(directory.path().to_owned()),
            boot: BootProgress::Started,
            ..GuestProbe::default()
        });
        Self {
            guests,
            guest,
            guest_state,
            tasks,
            _directory: directory,
        }
    }

    async fn wait_until(&self, check: impl FnMut(&SimulatedGuest) -> bool) {
        let mut guest_state = self.guest_state.subscribe();
        let reached = tokio::time::timeout(Duration::from_secs(50), guest_state.wait_for(check));
        reached.await.unwrap().unwrap();
    }

    async fn freeze(&self) -> Freeze {
        self.guests.freeze(&self.guest.id).await
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.tasks.stop("the test is over");
    }
}

/// Executes a request of the QEMU guest agent protocol, and returns the bytes of the reply.
fn respond(state: &mut SimulatedGuest, request: &Value) -> Vec<u8> {
    let line = |value: Value| format!("{}\n", json!({ "return": value })).into_bytes();
    match request["execute"].as_str().unwrap() {
        "guest-sync-delimited" => [vec![0xff], line(request["arguments"]["id"].clone())].concat(),
        "guest-fsfreeze-status" => line(json!(if state.frozen { "frozen" } else { "thawed" })),
        "guest-fsfreeze-freeze" => {
            state.frozen = true;
            if state.loses_reply {
                Vec::new()
            } else {
                line(json!(FILE_SYSTEM_COUNT))
            }
        }
        "guest-fsfreeze-thaw" => {
            state.frozen = false;
            line(json!(FILE_SYSTEM_COUNT))
        }
        "guest-set-time" => {
            state.clock_sets += 1;
            line(json!({}))
        }
        _ => line(json!({})),
    }
}

#[tokio::test]
async fn a_freeze_lasts_until_it_is_thawed_or_dropped() {
    let fixture = Fixture::new(SimulatedGuest::default());
    let freeze = fixture.freeze().await;
    assert!(fixture.guest_state.borrow().frozen);
    assert_eq!(freeze.thaw().await, Consistency::FileSystem);
    fixture.wait_until(|state| !state.frozen).await;

    let freeze = fixture.freeze().await;
    assert!(fixture.guest_state.borrow().frozen);
    drop(freeze);
    fixture.wait_until(|state| !state.frozen).await;
}

#[tokio::test]
async fn a_guest_that_thaws_by_itself_is_only_crash_consistent() {
    let fixture = Fixture::new(SimulatedGuest::default());
    let freeze = fixture.freeze().await;
    fixture.guest_state.send_modify(|state| state.frozen = false);
    assert!(matches!(freeze.thaw().await, Consistency::Crash(_)));
}

#[tokio::test]
async fn a_guest_that_was_left_frozen_is_thawed() {
    // The guest is already frozen when it is registered.
    let fixture = Fixture::new(SimulatedGuest {
        frozen: true,
        ..SimulatedGuest::default()
    });
    fixture.wait_until(|state| !state.frozen).await;

    // The guest freezes without replying. `select!` then cancels the request, which must schedule a thaw.
    fixture.guest_state.send_modify(|state| state.loses_reply = true);
    tokio::select! {
        _ = fixture.freeze() => panic!("the guest agent did not reply"),
        () = fixture.wait_until(|state| state.frozen) => {}
    }
    fixture.wait_until(|state| !state.frozen).await;
}

#[tokio::test]
async fn a_paused_guest_is_not_frozen_and_gets_its_clock_set_when_resumed() {
    let fixture = Fixture::new(SimulatedGuest::default());
    let mut probe = fixture.guest.probe();
    probe.running = false;
    fixture.guest.update(probe.clone());
    let skipped = fixture.freeze().await.thaw().await;
    assert_eq!(skipped, Consistency::Crash("the VM is paused".to_owned()));

    probe.running = true;
    probe.resumes = 1;
    fixture.guest.update(probe);
    fixture.wait_until(|state| state.clock_sets == 1).await;
}

#[tokio::test]
async fn a_request_ends_when_the_guest_agent_exits() {
    let fixture = Fixture::new(SimulatedGuest {
        loses_reply: true,
        ..SimulatedGuest::default()
    });
    let exit = async {
        fixture.wait_until(|state| state.frozen).await;
        fixture.guest.update(GuestProbe {
            channel: AgentChannel::Closed,
            ..fixture.guest.probe()
        });
    };
    let (freeze, ()) = tokio::join!(fixture.freeze(), exit);
    assert_eq!(
        freeze.thaw().await,
        Consistency::Crash(GuestError::Disconnected.to_string())
    );
}
