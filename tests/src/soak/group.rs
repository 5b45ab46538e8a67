//! Runs a group of overlapping requests, and checks their outcomes against the contract for operations.
//!
//! A refused or failed request changes no data, and a request that is reported as done has taken effect.
//! Accepted requests take effect in order. One may fail only if an earlier request has made it impossible or
//! a later request may abort it.
//!
//! The model is the state that the test expects, and the listing is the state that the API reports. A group
//! may include a crash, which cuts the power of the VM's node and boots that node again.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::action::Action;
use super::api::text;
use super::check::{Listing, download};
use super::disk::Disk;
use super::model::{ExpectedRestart, Model, Request, Vm};
use super::polling::{TIMEOUT_S, poll};
use super::project::Project;
use super::requests::{Outcome, Pending};
use super::script::{Item, name};

/// Checks the disk contents that an export or a download returned.
fn check_response_body(model: &Model, request: &Request, body: &[u8]) -> Result<()> {
    match request.action {
        Action::Export => super::export::check(&model.vm, body),
        Action::Download => {
            let volume = model
                .vm
                .volume(&request.volume)
                .context("a deleted volume was downloaded")?;
            volume.disk.check(&Disk::from_bytes(body), "a download")
        }
        _ => Ok(()),
    }
}

/// Applies `request` to each candidate, and drops the candidates in which it cannot have succeeded.
fn apply_and_drop_impossible(candidates: &mut Vec<Model>, request: &Request) {
    candidates.retain_mut(|model| model.apply(request).is_some());
}

/// Makes the next check accept the guest whether or not it has restarted.
fn allow_restart(candidates: &mut [Model]) {
    for model in candidates {
        model.vm.expected_restart = ExpectedRestart::Unknown;
    }
}

impl Project<'_> {
    pub(super) fn run_group(&mut self, items: &[Item]) -> Result<()> {
        let node = text(&self.listing.vm(&self.model.vm.name)["node"]).to_owned();
        let has_crash = items.contains(&Item::Crash);
        let submitted = self.submit_all(items, &node)?;
        let guest_may_write = !has_crash
            && submitted
                .iter()
                .all(|(request, _)| request.action.allows_writes());

        let mut results = vec![];
        for (request, pending) in submitted {
            let outcome = self.wait_for_outcome(pending, guest_may_write)?;
            self.cluster.journal.count(match outcome {
                Outcome::Done(_) => "requests done",
                Outcome::Refused(_) => "requests refused",
                Outcome::Failed(_) => "requests failed",
            });
            results.push((request, outcome));
        }

        self.check_outcomes(&results, &node, has_crash)
            .map_err(|error| anyhow::anyhow!("{error:#}: [{}]", describe_outcomes(&results)))
    }

    /// Starts each item without waiting for the earlier ones. `node` is the VM's node, which a crash hits.
    fn submit_all(&mut self, items: &[Item], node: &str) -> Result<Vec<(Request, Pending)>> {
        // A later request may refer to what an earlier one will create. So each request is built from a model
        // that assumes the success of the requests accepted before it.
        let mut optimistic_model = self.model.clone();
        let mut submitted: Vec<(Request, Pending)> = vec![];
        for item in items {
            match *item {
                Item::SleepMs(ms) => std::thread::sleep(Duration::from_millis(ms.into())),
                Item::Crash => self.crash_and_boot(node)?,
                Item::Request(action, choice) => {
                    let request = optimistic_model.request(action, choice, self.next_sequence());
                    let previous = submitted.last().map(|(_, pending)| pending);
                    let pending = self.submit(&request, previous)?;
                    // This statistic shows how often two requests really overlapped.
                    if let Some(previous) = previous
                        && self.is_unfinished(previous)?
                    {
                        self.cluster.journal.count("requests answered during another");
                    }
                    let is_refused = matches!(pending, Pending::Ended(Outcome::Refused(_)));
                    if !is_refused {
                        optimistic_model.apply(&request);
                    }
                    submitted.push((request, pending));
                }
            }
        }
        Ok(submitted)
    }

    /// Cuts the power of `node`, and boots it again.
    fn crash_and_boot(&mut self, node: &str) -> Result<()> {
        // A VM in the trash has no node, so `node` may be empty. The first member crashes in that case.
        let first_member = self.cluster.members()[0];
        let number = self.cluster.number_of(node).unwrap_or(first_member);
        let machine = self.cluster.machines.get(number)?;
        machine.cut_power(self.cluster.machines)?;
        self.cluster.boot(number)?;
        self.reconnect()?;
        Ok(())
    }

    /// Checks the outcomes against the model, and advances the model. `node` is the VM's node before the
    /// requests.
    ///
    /// A failed request can leave one of several valid states. So this function tracks a candidate model for
    /// each, and finally adopts the first candidate that the API confirms.
    fn check_outcomes(&mut self, results: &[(Request, Outcome)], node: &str, has_crash: bool) -> Result<()> {
        // The expected root disk after each request, which an image created by that request must equal.
        let mut root_disks = vec![];
        let mut candidates = vec![self.model.clone()];
        for (index, (request, outcome)) in results.iter().enumerate() {
            let action_name = name(&request.action);
            let lacks_second_node = matches!(request.action, Action::Migrate | Action::Replicate)
                && self.cluster.members().len() <= 1;
            let is_allowed = candidates.iter().all(|model| model.allows(request));
            let may_be_aborted = may_be_aborted_by(request, &results[index + 1..]);
            let must_succeed = is_allowed && !has_crash && !lacks_second_node && !may_be_aborted;
            match outcome {
                Outcome::Refused(_) => {
                    // Only the first request must be accepted. A later request may conflict with a running
                    // one.
                    let must_be_accepted = must_succeed && index == 0;
                    ensure!(!must_be_accepted, "`{action_name}` was refused");
                }
                Outcome::Failed(_) => {
                    ensure!(!must_succeed, "`{action_name}` was accepted and then failed");
                    add_candidates_after_failure(&mut candidates, request);
                    // The guest may still release the volume after the detach has failed.
                    if request.action == Action::Detach && may_be_aborted {
                        self.may_release_volume_late = true;
                    }
                }
                Outcome::Done(body) => {
                    apply_and_drop_impossible(&mut candidates, request);
                    let model = candidates.first().with_context(|| {
                        format!("`{action_name}` is reported as done, but was impossible")
                    })?;
                    check_response_body(model, request, body)?;
                }
            }
            root_disks.push(candidates[0].vm.root.clone());
        }
        if has_crash {
            allow_restart(&mut candidates);
        }
        self.wait_for_matching_model(&candidates, results, has_crash)?;

        self.check_node(results, node)?;
        self.check_contents()?;
        self.check_images_and_exports(results, &root_disks)?;
        self.check_and_delete_lost_snapshots()?;
        self.check_snapshots(results)?;
        self.check_backups(results)
    }

    fn wait_for_matching_model(
        &mut self,
        candidates: &[Model],
        results: &[(Request, Outcome)],
        has_crash: bool,
    ) -> Result<()> {
        // A restore completes as soon as the data is back, before the node reports the VM's state. The
        // listing can also lag behind after a crash, or while a guest releases a volume late.
        let listing_may_lag = has_crash || has_restore(results) || self.may_release_volume_late;
        // A timeout of 0 allows a single attempt.
        let timeout_s = if listing_may_lag { TIMEOUT_S } else { 0 };
        poll(timeout_s, || self.adopt_matching_model(candidates))
    }

    /// Makes the first candidate that matches the API's listing the current model.
    fn adopt_matching_model(&mut self, candidates: &[Model]) -> Result<()> {
        self.listing = Listing::read(&self.api)?;
        let matching = candidates.iter().find(|model| self.listing.check(model).is_ok());
        self.model = matching.unwrap_or(&candidates[0]).clone();
        // If no candidate matches, this reports how the first one differs.
        self.listing.check(&self.model)
    }

    /// Checks that the VM has changed its node if, and only if, a migration succeeded.
    fn check_node(&self, results: &[(Request, Outcome)], previous_node: &str) -> Result<()> {
        let migration_count = results
            .iter()
            .filter(|(request, outcome)| {
                request.action == Action::Migrate && matches!(outcome, Outcome::Done(_))
            })
            .count();
        let current_node = text(&self.listing.vm(&self.model.vm.name)["node"]);
        // A VM in the trash has no node, and several migrations may end where they began.
        if previous_node.is_empty() || current_node.is_empty() || migration_count > 1 {
            return Ok(());
        }
        let has_moved = current_node != previous_node;
        let should_have_moved = migration_count == 1;
        ensure!(
            has_moved == should_have_moved,
            "wrong node: {current_node}, after {migration_count} migrations from {previous_node}"
        );
        Ok(())
    }

    /// Imports each successful export again, and checks the contents of each image that was created.
    /// `root_disks` holds the expected root disk after each request.
    fn check_images_and_exports(&self, results: &[(Request, Outcome)], root_disks: &[Disk]) -> Result<()> {
        for ((request, outcome), root_disk) in results.iter().zip(root_disks) {
            if let (Action::Export, Outcome::Done(body)) = (request.action, outcome) {
                self.check_import(&request.new_name, body)?;
            }
            if request.action == Action::Image && matches!(outcome, Outcome::Done(_)) {
                self.check_and_delete_image(&request.new_name, root_disk)?;
            }
        }
        Ok(())
    }

    /// Reads the image through a temporary volume of the same name.
    fn check_and_delete_image(&self, image: &str, expected: &Disk) -> Result<()> {
        let volume = json!({ "name": image, "image": image, "class": "shared" });
        self.wait_for_success(&self.api.post("volumes", &volume)?)?;
        expected.check(&download(&self.api, image)?, "an image")?;
        self.purge("volumes", image)?;
        self.api.delete(&format!("images/{image}"))?;
        Ok(())
    }

    fn check_and_delete_lost_snapshots(&mut self) -> Result<()> {
        if self.model.vm.is_deleted {
            return Ok(());
        }
        for name in std::mem::take(&mut self.model.vm.lost_snapshots) {
            let path = format!("vms/{}/snapshots/{name}", self.model.vm.name);
            let snapshot = self.api.get(&path)?;
            ensure!(
                snapshot["state"] == "lost",
                "a snapshot has outlived its disk: {snapshot}"
            );
            self.wait_for_success(&self.api.delete(&path)?)?;
        }
        Ok(())
    }

    /// Checks that the API lists exactly the model's snapshots, and that all of them are ready.
    fn check_snapshots(&mut self, results: &[(Request, Outcome)]) -> Result<()> {
        let has_snapshot_request = results
            .iter()
            .any(|(request, _)| request.action.path_template().contains("snapshots"));
        let vm = &mut self.model.vm;
        if vm.is_deleted || (!has_snapshot_request && vm.snapshots.is_empty()) {
            return Ok(());
        }
        let listed = self.api.list(&format!("vms/{}/snapshots", vm.name))?;

        adopt_listed_snapshot_volumes(vm, &listed);

        let is_ready = |name: &String| {
            listed
                .iter()
                .any(|snapshot| snapshot["name"] == *name && snapshot["state"] == "ready")
        };
        let names = Vec::from_iter(vm.snapshots.iter().map(|saved| &saved.name));
        ensure!(
            listed.len() == names.len() && names.iter().copied().all(is_ready),
            "wrong snapshots: {} instead of {names:?}",
            json!(listed)
        );
        Ok(())
    }

    /// Checks that each backup that a request tried to create or delete exists exactly if the model has it.
    fn check_backups(&self, results: &[(Request, Outcome)]) -> Result<()> {
        let vm = &self.model.vm;
        for (request, _) in results {
            let backup = match request.action {
                Action::Backup => &request.new_name,
                Action::DeleteBackup => &request.backup,
                _ => continue,
            };
            if let Some(id) = self.backup_ids.get(backup) {
                let status = self
                    .api
                    .call("GET", &format!("backups/{id}"), &json!(null))?
                    .status;
                let expected = if vm.backups.iter().any(|saved| saved.name == *backup) {
                    200
                } else {
                    404
                };
                ensure!(
                    status == expected,
                    "wrong backups: {status} instead of {expected} for {id}"
                );
            }
        }
        Ok(())
    }
}

/// If a volume changed while the VM was in the trash, the VM's snapshots may or may not still include that
/// volume. Both results are valid, so the model adopts what the API lists.
fn adopt_listed_snapshot_volumes(vm: &mut Vm, listed_snapshots: &[Value]) {
    for changed_volume in std::mem::take(&mut vm.changed_in_trash) {
        for snapshot in &mut vm.snapshots {
            let listed_volumes = listed_snapshots
                .iter()
                .find(|listed| listed["name"] == snapshot.name)
                .and_then(|listed| listed["volumes"].as_array());
            let is_included = listed_volumes.is_some_and(|volumes| volumes.contains(&json!(changed_volume)));
            if !is_included {
                snapshot.volumes.retain(|volume| volume.name != changed_volume);
            }
        }
    }
}

fn describe_outcomes(results: &[(Request, Outcome)]) -> String {
    let outcomes = results.iter().map(|(request, outcome)| match outcome {
        Outcome::Done(_) => format!("{}: done", name(&request.action)),
        Outcome::Refused(reason) => format!("{}: refused, {reason}", name(&request.action)),
        Outcome::Failed(reason) => format!("{}: failed, {reason}", name(&request.action)),
    });
    Vec::from_iter(outcomes).join("; ")
}

/// Whether one of the later requests was accepted and may abort `request`.
fn may_be_aborted_by(request: &Request, later_results: &[(Request, Outcome)]) -> bool {
    later_results.iter().any(|(later, outcome)| {
        let is_accepted = !matches!(outcome, Outcome::Refused(_));
        is_accepted && later.may_abort(request)
    })
}

/// Adds the states that `request` may have left although it failed.
fn add_candidates_after_failure(candidates: &mut Vec<Model>, request: &Request) {
    if request.action.is_power() {
        // A superseded power request may have been carried out in part.
        let mut carried_out = candidates.clone();
        apply_and_drop_impossible(&mut carried_out, request);
        candidates.extend(carried_out);
        allow_restart(candidates);
    } else if request.action == Action::Overwrite {
        // An in-place restore shuts the guest down before it writes, and starts the guest again afterwards.
        // So even a failed restore may have restarted the guest.
        let mut restarted = candidates.clone();
        for model in &mut restarted {
            model.vm.restart_if_on();
        }
        candidates.extend(restarted);
        allow_restart(candidates);
    }
}

fn has_restore(results: &[(Request, Outcome)]) -> bool {
    results.iter().any(|(request, _)| {
        matches!(
            request.action,
            Action::Overwrite | Action::Undelete | Action::UndeleteVolume
        )
    })
}
