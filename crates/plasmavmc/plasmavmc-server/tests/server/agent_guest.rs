//! The simulated agent's responses to guest calls: requests from the server to run a command or copy a file
//! in a guest, or to report resource usage. The fixed values are arbitrary, and tests expect them back.

use plasmavmc_client::agent::guest_call::Request;
use plasmavmc_client::agent::guest_calls_client::GuestCallsClient;
use plasmavmc_client::agent::{
    ExecReport, GuestCall, GuestFailure, GuestReply, GuestReport, UsageCounters, UsageHistory, UsagePoint,
    exec_report, guest_report,
};
use plasmavmc_client::guest::MAX_OUTPUT_BYTES;
use tonic::transport::Channel;

use crate::agent::SimAgentState;

pub(crate) async fn send(hub: Channel, reply: GuestReply) {
    let _ = GuestCallsClient::new(hub).reply(reply).await;
}

pub(crate) fn respond(agent_state: &mut SimAgentState, call: GuestCall) -> GuestReply {
    let mut reply = GuestReply {
        call_id: call.call_id,
        ..GuestReply::default()
    };
    match call.request.unwrap() {
        Request::Info(_) => {
            let mut info = GuestReport::default();
            info.set_agent(guest_report::Agent::Connected);
            info.set_boot(guest_report::Boot::Started);
            reply.info = Some(info);
        }
        Request::Pools(_) | Request::Output(_) | Request::Signal(_) => {}
        // A command's input is saved as the file `/stdin/PID`. The number of files serves as the process id.
        // It rises with each start, so a test can detect a command that was started twice.
        Request::ExecStart(start) => {
            let pid = agent_state.guest_files.len() as u32;
            agent_state
                .guest_files
                .insert(format!("/stdin/{pid}"), start.stdin);
            reply.exec = Some(ExecReport {
                pid,
                ..ExecReport::default()
            });
        }
        // Every command has already ended. It has echoed its input, and filled stderr up to the limit.
        Request::ExecPoll(poll) => {
            reply.exec = Some(ExecReport {
                pid: poll.pid,
                state: exec_report::State::Exited.into(),
                exit_code: Some(3),
                stdout: agent_state.guest_files[&format!("/stdin/{}", poll.pid)].clone(),
                stderr: vec![0; MAX_OUTPUT_BYTES],
                ..ExecReport::default()
            });
        }
        Request::FileRead(read) => match agent_state.guest_files.get(&read.path) {
            Some(file) => {
                let rest = &file[read.offset as usize..];
                reply.data = rest[..rest.len().min(read.length as usize)].to_vec();
            }
            None => {
                reply.failure = Some(GuestFailure {
                    message: "no such file".to_owned(),
                    ..GuestFailure::default()
                });
            }
        },
        Request::FileWrite(write) => {
            let file = agent_state.guest_files.entry(write.path).or_default();
            file.resize(write.offset as usize, 0);
            file.extend(write.data);
        }
        // The node uses half a CPU, and each guest as many as its name has letters. All have eight.
        Request::Counters(query) if query.latest_samples => {
            let sample = |cpus_used: f32| UsagePoint {
                time_s: 0,
                values: vec![cpus_used, 8.0, 1024.0, 4096.0, f32::NAN],
            };
            reply.latest_samples.insert(String::new(), sample(0.5));
            for (id, guest) in &agent_state.guests {
                let name = &guest.assignment.spec.as_ref().unwrap().name;
                reply.latest_samples.insert(id.clone(), sample(name.len() as f32));
            }
        }
        Request::Counters(query) => {
            // A query without ids asks for all VMs.
            let wants_all = query.vm_ids.is_empty();
            let guests = agent_state.guests.iter();
            let guests = guests.filter(|(id, _)| wants_all || query.vm_ids.contains(id));
            reply.counters.extend(guests.map(|(id, guest)| UsageCounters {
                vm_id: id.clone(),
                name: guest.assignment.spec.clone().unwrap().name,
                project: guest.assignment.spec.clone().unwrap().project,
                cpu_ms: Some(1500),
                ..UsageCounters::default()
            }));

            // A query for all VMs also returns the node's own counters.
            if wants_all {
                reply.counters.push(UsageCounters {
                    cpus: Some(8),
                    ..UsageCounters::default()
                });
            }
        }
        Request::History(query) => {
            // The point's time repeats `since_s`, so that a test can see what the server asked for.
            let point = UsagePoint {
                time_s: query.since_s,
                values: vec![0.25, f32::NAN],
            };
            reply.history = Some(UsageHistory {
                step_s: 10,
                points: vec![point],
            });
        }
    }
    reply
}
