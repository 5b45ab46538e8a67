//! Sends a request, and waits for its reported outcome.

use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use serde_json::{Value, json};

use super::action::Action;
use super::api::{Response, text};
use super::cluster::IMAGE;
use super::model::{Request, Storage};
use super::polling::{MIN_POLL_INTERVAL, TIMEOUT_S, poll};
use super::project::Project;

/// How long an upload delays its body, so that the next request arrives while the upload is running.
const UPLOAD_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of times that a guest writes during one operation.
const WRITE_ROUNDS: u32 = 4;
/// A well-formed id that matches no resource.
const NONEXISTENT_ID: &str = "00000000-0000-7000-8000-000000000000";

/// A submitted request whose outcome may not be known yet.
pub(super) enum Pending {
    Ended(Outcome),
    Operation(String),
    /// A transfer that runs within the HTTP request, on its own thread.
    Transfer(JoinHandle<Result<Response>>),
}

#[derive(Debug)]
pub(super) enum Outcome {
    Refused(String),
    Failed(String),
    /// Holds the response body for a transfer, and is empty otherwise.
    Done(Vec<u8>),
}

impl Project<'_> {
    /// Sends the request and returns once it is accepted or refused. A `cancel` request applies to
    /// `previous`.
    pub(super) fn submit(&mut self, request: &Request, previous: Option<&Pending>) -> Result<Pending> {
        let method = request.action.method();
        let path = self.path(request, previous)?;
        let body = self.body(request);
        let response = match request.action {
            Action::Upload => {
                let bytes = request.upload.to_bytes();
                let mut exchange = self.api.begin_upload(&format!("{path}?raw=true"), bytes.len())?;
                // 100 Continue means that the upload is accepted.
                if exchange.read_head()? == 100 {
                    return Ok(Pending::Transfer(thread::spawn(move || {
                        thread::sleep(UPLOAD_DELAY);
                        exchange.write(&bytes)?;
                        exchange.finish()
                    })));
                }
                exchange.finish()?
            }
            Action::Download | Action::Export => {
                let query = if request.action == Action::Export {
                    "?sparse=true"
                } else {
                    ""
                };
                let mut exchange = self.api.begin(method, &format!("{path}{query}"), &body)?;
                if exchange.read_head()? == 200 {
                    return Ok(Pending::Transfer(thread::spawn(|| exchange.finish())));
                }
                exchange.finish()?
            }
            Action::Image => return self.submit_image(method, &path, &body),
            _ => self.api.call(method, &path, &body)?,
        };
        let status = response.status;
        if response.is_client_error() {
            return Ok(Pending::Ended(Outcome::Refused(response.error())));
        }
        let accepted = response.json()?;
        if request.action == Action::Backup {
            self.backup_ids
                .insert(request.new_name.clone(), text(&accepted["id"]).to_owned());
        }
        Ok(match accepted["operation"].as_str() {
            Some(id) if status == 202 => Pending::Operation(id.to_owned()),
            _ => Pending::Ended(Outcome::Done(vec![])),
        })
    }

    /// Starts to create an image. The response arrives only when the image is complete, so a new operation is
    /// the only sign that the request was accepted.
    fn submit_image(&self, method: &str, path: &str, body: &Value) -> Result<Pending> {
        let before = self.count_image_operations()?;
        let exchange = self.api.begin(method, path, body)?;
        let transfer = thread::spawn(|| exchange.finish());
        while !transfer.is_finished() && self.count_image_operations()? == before {
            thread::sleep(UPLOAD_DELAY / 4);
        }
        Ok(Pending::Transfer(transfer))
    }

    fn count_image_operations(&self) -> Result<usize> {
        let mut operations = self.api.list("operations")?;
        operations.retain(|operation| text(&operation["kind"]).contains("image"));
        Ok(operations.len())
    }

    pub(super) fn is_unfinished(&self, pending: &Pending) -> Result<bool> {
        Ok(match pending {
            Pending::Ended(_) => false,
            Pending::Operation(id) => self.finished_operation(id)?.is_none(),
            Pending::Transfer(thread) => !thread.is_finished(),
        })
    }

    /// Waits for the request to finish. If `writes` is set, the guest keeps writing in the meantime.
    pub(super) fn wait_for_outcome(&mut self, pending: Pending, writes: bool) -> Result<Outcome> {
        let id = match pending {
            Pending::Ended(outcome) => return Ok(outcome),
            Pending::Operation(id) => id,
            Pending::Transfer(thread) => {
                return Ok(match thread.join().map_err(|_| anyhow!("a transfer panicked"))? {
                    Ok(response) if response.is_success() => Outcome::Done(response.body),
                    Ok(response) if response.is_client_error() => Outcome::Refused(response.error()),
                    Ok(response) => Outcome::Failed(response.error()),
                    Err(error) => Outcome::Failed(format!("{error:#}")),
                });
            }
        };
        let mut writes_left = if writes { WRITE_ROUNDS } else { 0 };
        thread::sleep(MIN_POLL_INTERVAL);
        let mut step = || {
            if writes_left > 0 {
                writes_left -= 1;
                let seed = self.next_serial();
                self.write(seed)?;
            }
            self.finished_operation(&id)
        };
        // `poll` retries only while the operation is unfinished. An error of `step` ends the wait at once.
        let Ok(operation) = poll(TIMEOUT_S, || step().transpose().context("unfinished")) else {
            bail!(
                "an operation does not end: {}",
                self.api.get(&format!("operations/{id}"))?
            );
        };
        let operation = operation?;
        Ok(match text(&operation["state"]) {
            "done" => Outcome::Done(vec![]),
            _ => Outcome::Failed(text(&operation["error"]).to_owned()),
        })
    }

    /// Fills in the action's path template. A resource that does not exist gets [`NONEXISTENT_ID`].
    fn path(&self, request: &Request, previous: Option<&Pending>) -> Result<String> {
        let segments = request.action.path_template().split('/').map(|segment| {
            let value = match (segment, previous) {
                ("{vm}", _) => &request.vm,
                ("{volume}", _) => &request.volume,
                ("{snapshot}", _) => &request.snapshot,
                ("{backup}", _) => self
                    .backup_ids
                    .get(&request.backup)
                    .map_or(NONEXISTENT_ID, String::as_str),
                // Only the second NIC is ever removed.
                ("{index}", _) => "1",
                ("{item}", _) => return self.trash_item(request),
                ("{operation}", Some(Pending::Operation(id))) => id,
                ("{operation}", _) => return self.unfinished_operation(),
                _ => segment,
            };
            Ok(value.to_owned())
        });
        Ok(segments.collect::<Result<Vec<_>>>()?.join("/"))
    }

    fn unfinished_operation(&self) -> Result<String> {
        let operations = self.api.list("operations")?;
        let unfinished = operations
            .iter()
            .find(|operation| operation["ended_at"].is_null());
        Ok(unfinished
            .map_or(NONEXISTENT_ID, |operation| text(&operation["id"]))
            .to_owned())
    }

    /// Returns the id of the newest trash item that `request` could restore. Ids sort by creation time.
    fn trash_item(&self, request: &Request) -> Result<String> {
        let name = if request.action == Action::Undelete {
            &request.vm
        } else {
            &request.volume
        };
        let items = self.api.list("trash")?;
        let matching = items
            .iter()
            .filter(|item| item["name"] == *name && item["reason"] == "deleted");
        Ok(matching
            .map(|item| text(&item["id"]))
            .max()
            .unwrap_or(NONEXISTENT_ID)
            .to_owned())
    }

    /// Returns the request body that moves `volume` to the other storage class.
    fn move_body(&self, request: &Request, volume: &str) -> Value {
        // A restored VM would not get back a volume that moved to another node while the VM was in the trash.
        let moves_to_local = self.listing.volume(volume)["class"] == "shared" && !request.is_vm_deleted;
        let class = if moves_to_local { "local" } else { "shared" };
        let is_detached = self.listing.volume(volume)["vm"].is_null();
        // A detached volume has no node to follow, so send it to the node of the VM under test.
        let node = if moves_to_local && is_detached {
            &self.listing.vm(&self.model.vm.name)["node"]
        } else {
            &Value::Null
        };
        json!({ "class": class, "node": node })
    }

    fn body(&self, request: &Request) -> Value {
        use Action::*;
        let Request {
            vm,
            new_name: name,
            size,
            ..
        } = request;
        match request.action {
            Stop | Reboot | Migrate | VerifyBackup | Undelete | UndeleteVolume => json!({}),
            ForceStop => json!({ "force": true }),
            Rescue => json!({ "image": IMAGE }),
            Snapshot | Restore | Rename => json!({ "name": name }),
            Clone => json!({ "name": name, "start": false }),
            CloneSnapshot => json!({ "name": name, "start": false, "snapshot": request.snapshot }),
            Backup | Attach => json!({ "vm": vm }),
            Overwrite => json!({ "name": vm, "overwrite": true }),
            Image => json!({ "name": name, "vm": vm }),
            Grow => json!({ "disk_bytes": size }),
            AddNic => json!({ "network": "back", "index": 1, "security_groups": ["closed"] }),
            Secure => json!({ "groups": [if request.opens_port { "open" } else { "closed" }] }),
            CreateVolume if self.model.storage == Storage::Local => {
                json!({ "name": name, "size_bytes": size })
            }
            MoveVolume => self.move_body(request, &request.volume),
            MoveRoot => self.move_body(request, text(&self.listing.vm(vm)["boot_volume"])),
            Replicate => json!({ "interval_s": 60 }),
            CreateVolume => json!({ "name": name, "size_bytes": size, "class": "shared" }),
            CopyVolume => json!({ "name": name, "source": request.volume, "snapshot": true }),
            Resize => json!({ "size_bytes": size }),
            Start | Pause | Resume | Reset | Unrescue | DeleteSnapshot | Rollback | DeleteBackup
            | RemoveNic | Delete | Detach | Upload | Download | Export | DeleteVolume | Cancel
            | RunReplication | Unreplicate => Value::Null,
        }
    }
}
