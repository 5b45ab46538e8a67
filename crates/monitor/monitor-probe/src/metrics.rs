//! Fetches the metrics of any process in the cluster, and adds the standard process metrics.

use hearth_node::Process;
use monitor_core::exposition::Exposition;

use crate::http::{NO_QUERY, is_listening, parse};
use crate::node::GuardStatus;
use crate::{Member, Probe, ProbeError, ProcessHandle, paths};

impl Probe {
    /// Returns the OpenMetrics text of a process on any machine.
    ///
    /// # Errors
    /// Fails if the node or process does not exist, or does not respond.
    pub async fn metrics(&self, node: &str, process: &str) -> Result<String, ProbeError> {
        let member = self
            .cached_members()
            .into_iter()
            .find(|member| member.name == node)
            .ok_or_else(|| ProbeError::UnknownNode(node.to_owned()))?;
        let target = self
            .processes_on(&member)
            .into_iter()
            .find(|candidate| candidate.name == process)
            .ok_or_else(|| ProbeError::UnknownProcess(process.to_owned()))?;
        let text = if self.is_self(&member) {
            self.local_metrics(&target).await
        } else {
            self.query_peer(&member, &format!("{}{}", paths::METRICS, target.name), NO_QUERY)
                .await
        };
        text.map_err(|reason| ProbeError::Unavailable(format!("{process} on {node}"), reason))
    }

    async fn local_metrics(&self, process: &Process) -> Result<String, String> {
        // The guard (the fencing agent) serves no metrics, so they are derived from its status.
        let mut text = if process.role.name == "guard" {
            let body = self.query_process(process, "/status").await?;
            let status: GuardStatus = parse(&body)?;
            guard_metrics(&status)
        } else {
            let body = self.query_process(process, "/metrics").await?;
            Exposition::new(&body)
        };
        let ready = u8::from(self.readiness(process).await.is_ok());
        text.value(
            "hearth_process_ready",
            "Whether the process can do its work",
            ready,
        );
        if let Some(handle) = ProcessHandle::from_file(&self.layout.pid_file(&process.name)) {
            add_resource_usage(&mut text, handle);
        }
        Ok(text.finish())
    }

    /// Returns the first control-plane machine that is up. All monitors thus choose the same one to relay the
    /// metrics of compute-only nodes.
    pub async fn metrics_relay(&self, members: &[Member]) -> Member {
        for member in members.iter().filter(|member| member.has_control_plane()) {
            let is_up = match member.probe_addresses() {
                Some(addresses) => self.is_self(member) || is_listening(addresses.monitor).await,
                // A machine without an address is the only one in its cluster.
                None => true,
            };
            if is_up {
                return member.clone();
            }
        }
        self.local_member()
    }
}

fn add_resource_usage(text: &mut Exposition, handle: ProcessHandle) {
    if let Some(time) = handle.cpu_time() {
        text.counter(
            "process_cpu_seconds",
            "User and system CPU time",
            time.as_secs_f64(),
        );
    }
    let open_files = handle.open_files().map(|count| count as u64);
    let gauges = [
        (
            "process_resident_memory_bytes",
            "Resident memory",
            handle.resident_bytes(),
        ),
        (
            "process_start_time_seconds",
            "When the process started",
            handle.start_time_s(),
        ),
        ("process_open_fds", "Open file descriptors", open_files),
    ];
    for (name, help, value) in gauges {
        // The gauge has one sample without labels, or none if the value cannot be read.
        let sample = value.map(|value| (vec![], value));
        text.gauge(name, help, sample);
    }
}

fn guard_metrics(status: &GuardStatus) -> Exposition {
    let mut text = Exposition::default();
    let state = &status.state;
    text.value(
        "hearth_guard_lease_held",
        "Whether the fencing agent holds its lease",
        u8::from(state.lease_held),
    );
    text.value(
        "hearth_guard_fenced",
        "Whether the node is fenced",
        u8::from(state.fenced),
    );
    text.value(
        "hearth_guard_ha_guests",
        "HA guests on the node",
        state.movable_guests,
    );
    text.counter(
        "hearth_guard_killed_guests",
        "HA guests that the fencing agent killed",
        state.guests_killed,
    );
    text
}
