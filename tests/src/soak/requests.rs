//! Sends a request, and waits for its reported outcome.
//!
//! Most requests start an operation, which is a job on the server that the client polls. Transfers of disk
//! contents instead last as long as their HTTP request.

use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use serde_json::{Value, json};

use super::action::Action;
use super::api::{Response, text};
use super::cluster::IMAGE;
use super::model::{Request, Storage};
use super::polling::{MIN_POLL_INTERVAL, TIMEOUT_S, poll_until_some};
use super::project::Project;

/// How long an upload delays its body, so that the next request arrives while the upload is running.
const UPLOAD_DELAY: Duration = Duration::from_millis(100);
/// How often to look for the operation of an image that is being created.
const IMAGE_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Maximum number of times that a guest writes during one operation.
const WRITE_ROUNDS: u32 = 4;
/// A well-formed id that matches no resource.
const NONEXISTENT_ID: &str = "00000000-0000-7000-8000-000000000000";

/// A submitted request whose outcome may not be known yet.
pub(super) enum Pending {
    Ended(Outcome),
    /// The id of the operation that carries out the request.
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

fn join_transfer(thread: JoinHandle<Result<Response>>) -> Result<Outcome> {
    let result = thread.join().map_err(|_| anyhow!("a transfer panicked"))?;
    Ok(match result {
        Ok(response) if response.is_success() => Outcome::Done(response.body),
        Ok(response) if response.is_client_error() => Outcome::Refused(response.error()),
        Ok(response) => Outcome::Failed(response.error()),
        Err(error) => Outcome::Failed(format!("{error:#}")),
    })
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

        // The request was refused, has started an operation (202 Accepted), or is already done.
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
            thread::sleep(IMAGE_POLL_INTERVAL);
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

    /// Waits for the request to finish. If `guest_writes` is set, the guest writes to its disks while the
    /// operation runs.
    pub(super) fn wait_for_outcome(&mut self, pending: Pending, guest_writes: bool) -> Result<Outcome> {
        let id = match pending {
            Pending::Ended(outcome) => return Ok(outcome),
            Pending::Operation(id) => id,
            Pending::Transfer(thread) => return join_transfer(thread),
        };
        let mut writes_left = if guest_writes { WRITE_ROUNDS } else { 0 };
        thread::sleep(MIN_POLL_INTERVAL);
        let write_and_check = || {
            if writes_left > 0 {
                writes_left -= 1;
                let seed = self.next_sequence();
                self.write(seed)?;
            }
            self.finished_operation(&id)
        };
        let Some(operation) = poll_until_some(TIMEOUT_S, write_and_check)? else {
            bail!(
                "an operation does not end: {}",
                self.api.get(&format!("operations/{id}"))?
            );
        };
        Ok(match text(&operation["state"]) {
            "done" => Outcome::Done(vec![]),
            _ => Outcome::Failed(text(&operation["error"]).to_owned()),
        })
    }

    /// Fills in the action's path template. A resource that does not exist gets [`NONEXISTENT_ID`].
    fn path(&self, request: &Request, previous: Option<&Pending>) -> Result<String> {
        let mut segments = vec![];
        for segment in request.action.path_template().split('/') {
            segments.push(match segment {
                "{vm}" => request.vm.clone(),
                "{volume}" => request.volume.clone(),
                "{snapshot}" => request.snapshot.clone(),
                "{backup}" => {
                    let id = self.backup_ids.get(&request.backup);
                    id.map_or(NONEXISTENT_ID, String::as_str).to_owned()
                }
                // Only the second NIC is ever removed.
                "{index}" => "1".to_owned(),
                "{item}" => self.trash_item(request)?,
                "{operation}" => self.operation_to_cancel(previous)?,
                _ => segment.to_owned(),
            });
        }
        Ok(segments.join("/"))
    }

    /// Returns the id of the previous request's operation. A transfer has no operation id, so in that
    /// case, or without a previous operation, any unfinished operation is chosen.
    fn operation_to_cancel(&self, previous: Option<&Pending>) -> Result<String> {
        if let Some(Pending::Operation(id)) = previous {
            return Ok(id.clone());
        }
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
        // While the VM is in the trash, volumes move only to shared storage. A local volume could end up on
        // another node, and the restored VM would then not get the volume back.
        let is_shared = self.listing.volume(volume)["class"] == "shared";
        let moves_to_local = is_shared && !request.is_vm_deleted;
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

    /// Returns the request's JSON body, or `null` if the request has none.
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
            Rescue | Rebuild => json!({ "image": IMAGE }),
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
            CreateVolume => json!({ "name": name, "size_bytes": size, "class": "shared" }),
            MoveVolume => self.move_body(request, &request.volume),
            // A root disk that is not a volume is not in the volume listing, so it counts as local.
            MoveRoot => self.move_body(request, text(&self.listing.vm(vm)["boot_volume"])),
            Replicate => json!({ "interval_s": 60 }),
            CopyVolume => json!({ "name": name, "source": request.volume, "snapshot": true }),
            Resize => json!({ "size_bytes": size }),
            Start | Pause | Resume | Reset | Unrescue | DeleteSnapshot | Rollback | DeleteBackup
            | RemoveNic | Delete | Detach | Upload | Download | Export | DeleteVolume | Cancel
            | RunReplication | Unreplicate => Value::Null,
        }
    }
}
