//! `hearth top`: the busiest VMs or nodes, refreshed in a terminal.

use std::io::{IsTerminal, Write};
use std::time::Duration;

use anyhow::{Context as _, Result};
use console::Term;
use hearth_types::{ListOptions, Name};
use plasmavmc_client::PlasmaClient;
use plasmavmc_client::current_usage::CurrentUsage;
use plasmavmc_client::types::VmState;
use serde::Serialize;
use tokio::io::AsyncReadExt;

use super::env::Env;
use super::listing;
use super::usage::{cpu_cell, memory_cell, rate_cell};
use crate::cli::top::{Kind, Resource, Top};
use crate::output::{Format, Row, bytes, escape, note, table};
use crate::signals::until_terminated;
use crate::terminal::{self, Mode};

/// The keys that end the command: `q`, Ctrl-C and Ctrl-D.
const QUIT_KEYS: [u8; 3] = [b'q', 0x03, 0x04];
/// The status line, a blank line and the table's headings.
const HEADER_LINES: usize = 3;

/// A running VM, or a node.
#[derive(Serialize)]
struct Entry {
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    project: Option<Name>,
    /// The name, with the project if the table covers several.
    #[serde(skip)]
    title: String,
    vcpus: u32,
    memory_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    usage: Option<CurrentUsage>,
}

impl Row for Entry {
    const HEADER: &'static [&'static str] = &[
        "name",
        "cpu use",
        "cpus",
        "memory use",
        "memory",
        "disk read",
        "disk write",
        "net in",
        "net out",
    ];

    fn cells(&self) -> Vec<String> {
        let usage = self.usage.as_ref();
        let rate = |field: fn(&CurrentUsage) -> Option<f64>| rate_cell(usage.and_then(field));
        vec![
            self.title.clone(),
            cpu_cell(usage),
            self.vcpus.to_string(),
            memory_cell(usage),
            bytes(self.memory_bytes),
            rate(|usage| usage.disk_read_bytes_per_s),
            rate(|usage| usage.disk_written_bytes_per_s),
            rate(|usage| usage.network_receive_bytes_per_s),
            rate(|usage| usage.network_transmit_bytes_per_s),
        ]
    }
}

impl Entry {
    /// Returns how much of `resource` is in use, or less than zero if that is unknown.
    fn load(&self, resource: Resource) -> f64 {
        let sum = |first: Option<f64>, second: Option<f64>| Some(first? + second.unwrap_or(0.0));
        let load = self.usage.as_ref().and_then(|usage| match resource {
            Resource::Cpu => usage.cpus_used,
            Resource::Memory => usage.memory_used_bytes.map(|used| used as f64),
            Resource::Disk => sum(usage.disk_read_bytes_per_s, usage.disk_written_bytes_per_s),
            Resource::Network => sum(
                usage.network_receive_bytes_per_s,
                usage.network_transmit_bytes_per_s,
            ),
        });
        load.unwrap_or(-1.0)
    }
}

fn sort(entries: &mut [Entry], resource: Resource) {
    entries.sort_by(|left, right| {
        let by_load = right.load(resource).total_cmp(&left.load(resource));
        by_load.then_with(|| left.title.cmp(&right.title))
    });
}

pub(super) async fn run(env: &Env, args: Top) -> Result<()> {
    let client = env.plasmavmc().await?;
    // The first request comes before the screen is taken over, so that its error is printed like any other.
    let mut entries = fetch(env, &client, &args).await?;
    let has_terminal = std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
    if has_terminal && !args.once && env.out.format == Format::Table {
        return until_terminated(refresh_until_quit(env, &client, &args, entries)).await;
    }
    if !entries.is_empty() && entries.iter().all(|entry| entry.usage.is_none()) {
        note("no use has been reported: a first sample takes about 20 s, and earlier releases report none");
    }
    sort(&mut entries, args.sort);
    env.out.list(&entries)
}

async fn fetch(env: &Env, client: &PlasmaClient, args: &Top) -> Result<Vec<Entry>> {
    let options = ListOptions {
        label_selector: args.selector.combined(),
        ..ListOptions::default()
    };
    let selector = &options.label_selector;
    if args.kind == Kind::Node {
        let mut nodes = client.all_node_details().await?;
        nodes.retain(|details| selector.matches(&details.node.labels));
        let entries = nodes.into_iter().map(|details| Entry {
            name: details.node.name.clone(),
            project: None,
            title: details.node.name,
            vcpus: details.node.vcpus,
            memory_bytes: details.node.memory_bytes,
            usage: details.usage,
        });
        return Ok(entries.collect());
    }

    let mut vms = listing::collect(env, client, &options, args.projects, async |client, project| {
        client.all_vm_details(project, usize::MAX).await
    })
    .await?;
    vms.retain(|(_, vm)| vm.state == VmState::Running && selector.matches(&vm.labels));
    let entries = vms.into_iter().map(|(project, vm)| Entry {
        name: vm.name.to_string(),
        title: if args.projects.all_projects {
            format!("{project}/{}", vm.name)
        } else {
            vm.name.to_string()
        },
        project: Some(project),
        vcpus: vm.vcpus,
        memory_bytes: vm.memory_bytes,
        usage: vm.usage,
    });
    Ok(entries.collect())
}

async fn refresh_until_quit(
    env: &Env,
    client: &PlasmaClient,
    args: &Top,
    mut entries: Vec<Entry>,
) -> Result<()> {
    let _raw_mode = terminal::enter(Mode::Raw)?;
    let _screen = AlternateScreen::enter()?;
    let mut stdin = tokio::io::stdin();
    let mut resource = args.sort;
    let mut failure = None;
    let next_entries = async || {
        tokio::time::sleep(Duration::from_secs(args.interval.max(1).into())).await;
        fetch(env, client, args).await
    };
    // The request lives outside the loop, so that a key press does not restart it.
    let mut refresh = Box::pin(next_entries());
    loop {
        sort(&mut entries, resource);
        let status = failure
            .clone()
            .unwrap_or_else(|| status_line(args.kind, entries.len(), resource));
        let (height, width) = Term::stdout().size();
        write_to_terminal(&frame(&status, &entries, height.into(), width.into()))?;

        tokio::select! {
            key = stdin.read_u8() => match key {
                Ok(b'c') => resource = Resource::Cpu,
                Ok(b'm') => resource = Resource::Memory,
                Ok(b'd') => resource = Resource::Disk,
                Ok(b'n') => resource = Resource::Network,
                Ok(key) if !QUIT_KEYS.contains(&key) => {}
                // An error means that the terminal is gone.
                _ => return Ok(()),
            },
            result = &mut refresh => {
                failure = result.as_ref().err().map(|error| format!("not up to date: {error:#}"));
                entries = result.unwrap_or(entries);
                refresh = Box::pin(next_entries());
            }
        }
    }
}

fn status_line(kind: Kind, count: usize, resource: Resource) -> String {
    let what = match kind {
        Kind::Vm => "Running VMs",
        Kind::Node => "Nodes",
    };
    let order = match resource {
        Resource::Cpu => "CPU",
        Resource::Memory => "memory",
        Resource::Disk => "disk",
        Resource::Network => "network",
    };
    format!("{what}: {count}, by {order} use.  Keys: c CPU, m memory, d disk, n network, q quit")
}

/// Returns the text that redraws a screen of this size.
fn frame(status: &str, entries: &[Entry], height: usize, width: usize) -> String {
    const HOME: &str = "\x1b[H";
    const CLEAR_LINE_END: &str = "\x1b[K";
    const CLEAR_BELOW: &str = "\x1b[J";

    let rows = entries
        .iter()
        .take(height.saturating_sub(HEADER_LINES))
        .map(Row::cells);
    let text = format!("{}\n\n{}", escape(status), table(Entry::HEADER, rows));
    // The last column stays empty, because clearing from there would erase its character.
    let fit = |line| console::truncate_str(line, width.saturating_sub(1), "");
    let lines = text
        .lines()
        .take(height)
        .map(|line| format!("{}{CLEAR_LINE_END}", fit(line)));
    format!("{HOME}{}{CLEAR_BELOW}", Vec::from_iter(lines).join("\r\n"))
}

fn write_to_terminal(text: &str) -> Result<()> {
    let mut out = std::io::stdout().lock();
    let written = out.write_all(text.as_bytes()).and_then(|()| out.flush());
    written.context("cannot write to the terminal")
}

/// Shows the terminal's alternate screen without a cursor, until it is dropped.
struct AlternateScreen;

impl AlternateScreen {
    fn enter() -> Result<Self> {
        write_to_terminal("\x1b[?1049h\x1b[?25l")?;
        Ok(Self)
    }
}

impl Drop for AlternateScreen {
    fn drop(&mut self) {
        // Ignore errors: the terminal may have been closed.
        let _ = write_to_terminal("\x1b[?25h\x1b[?1049l");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn entries() -> Vec<Entry> {
        let entry = |name: &str, usage: Value| Entry {
            name: name.to_owned(),
            project: None,
            title: name.to_owned(),
            vcpus: 1,
            memory_bytes: 1 << 30,
            usage: serde_json::from_value(usage).unwrap(),
        };
        vec![
            entry("new", Value::Null),
            entry(
                "db",
                json!({"cpus_used": 0.0, "disk_read_bytes_per_s": 1.0, "disk_written_bytes_per_s": 9.0}),
            ),
            entry(
                "web",
                json!({"cpus_used": 0.5, "cpu_percent": 50.0, "disk_read_bytes_per_s": 5.0}),
            ),
        ]
    }

    #[test]
    fn the_busiest_comes_first_and_the_unmeasured_last() {
        let mut entries = entries();
        for (resource, expected) in [
            (Resource::Cpu, ["web", "db", "new"]),
            (Resource::Disk, ["db", "web", "new"]),
        ] {
            sort(&mut entries, resource);
            assert_eq!(
                Vec::from_iter(entries.iter().map(|entry| entry.name.as_str())),
                expected
            );
        }
    }

    #[test]
    fn a_frame_fits_any_screen() {
        for (height, width, expected_lines) in [(24, 80, 6), (4, 10, 4), (1, 1, 1)] {
            let frame = frame("status\nwith a line break", &entries(), height, width);
            let text = console::strip_ansi_codes(&frame);
            assert_eq!(text.split("\r\n").count(), expected_lines, "{text}");
            assert!(text.split("\r\n").all(|line| line.len() < width), "{text}");
        }
    }
}
