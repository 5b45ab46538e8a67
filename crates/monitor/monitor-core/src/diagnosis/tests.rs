//! Injects faults into the facts of a healthy cluster, and checks that each raises its own finding and no
//! other.
//!
//! The cluster has the nodes a, b and c. Node a is the observer, which gathers the facts, and also has
//! FlareDB's leader. Where a fault has side effects, they are injected too, and must raise no findings.

use std::collections::BTreeSet;

use super::*;
use crate::facts::*;
use crate::{CHECKS, HealthReport, NodeState};

const NOW_S: u64 = 1_800_000_000;
const NOW_MS: u64 = NOW_S * 1000;
const HOUR_MS: u64 = 3_600_000;
const DAY_S: u64 = 86_400;
const GIB: u64 = 1 << 30;
const NODES: [&str; 3] = ["a", "b", "c"];

// Indexes into `NODES`.
const A: usize = 0;
const B: usize = 1;
const C: usize = 2;

// Indexes into the certificates of `healthy_node`.
const AEGIS_CERTIFICATE: usize = 0;
const PUBLIC_CERTIFICATE: usize = 2;

// Indexes into the processes of `healthy_node`.
const CHAINFIRE: usize = 0;
const AEGIS: usize = 1;
const PROCESS_COUNT: usize = 5;

fn healthy_node(name: &str) -> NodeFacts {
    let process = |(role, name): (&str, String)| ProcessFacts {
        role: role.to_owned(),
        health: ProcessHealth {
            name,
            ready: true,
            pid: Some(1),
            ..ProcessHealth::default()
        },
        ..ProcessFacts::default()
    };
    let certificate = |name: &str, kind| CertificateFacts {
        name: name.to_owned(),
        kind,
        // Due for renewal, which is normal.
        not_before_s: NOW_S - 21 * DAY_S,
        not_after_s: NOW_S + 9 * DAY_S,
        error: None,
    };
    let member = |node| MemberFacts {
        name: format!("chainfire-{node}"),
        responding: true,
        used_bytes: GIB,
        quota_bytes: 8 * GIB,
        ..MemberFacts::default()
    };
    let volume = |id: &str, node: Option<&str>| VolumeFacts {
        id: id.to_owned(),
        name: format!("shop/{id}"),
        node: node.map(str::to_owned),
    };
    let roles = [
        ("chainfire", format!("chainfire-{name}")),
        ("aegis", "aegis".to_owned()),
        ("flaredb-pd", "flaredb-pd".to_owned()),
        ("flaredb-server", "flaredb-1".to_owned()),
        ("agent", format!("agent-{name}")),
    ];
    NodeFacts {
        started_ms: NOW_MS,
        finished_ms: NOW_MS,
        processes: roles.map(process).into(),
        certificates: vec![
            certificate("aegis", CertificateKind::Process),
            certificate("monitor", CertificateKind::Process),
            certificate("public", CertificateKind::Public),
        ],
        disks: vec![DiskFacts {
            path: "/var/lib/hearth".to_owned(),
            size_bytes: 1000 * GIB,
            available_bytes: 50 * GIB,
            out_of_inodes: false,
        }],
        chainfire: Some(ChainfireFacts {
            quorum: true,
            members: NODES.map(member).into(),
        }),
        flaredb: (name == "a").then(|| FlareDbFacts {
            regions: 11,
            ..FlareDbFacts::default()
        }),
        compute: Some(ComputeFacts {
            volumes: vec![volume("on-b", Some("b")), volume("shared", None)],
            backups: vec![BackupFacts {
                name: "shop/nightly".to_owned(),
                due_ms: Some(NOW_MS - 60_000),
                next_due_ms: Some(NOW_MS + DAY_S * 1000),
                ..BackupFacts::default()
            }],
            ..ComputeFacts::default()
        }),
        agents: vec![AgentFacts {
            node: name.to_owned(),
            volumes: vec![format!("on-{name}"), "shared".to_owned()],
            shared_mounted: true,
            rbd_volumes: None,
            shared_volatility: None,
            blocked_merges: vec![],
            unavailable_hypervisors: Default::default(),
            pools: vec![],
            network: vec![],
            network_probes: vec![NetworkProbe {
                network: 0,
                name: "the shared network".to_owned(),
                // A node's name serves as its MAC address.
                mac: name.to_owned(),
                previous_replies: None,
                replies: NODES
                    .into_iter()
                    .filter(|other| *other != name)
                    .map(str::to_owned)
                    .collect(),
            }],
        }],
        guards: vec![GuardFacts {
            node: name.to_owned(),
            lease_held: true,
            ..GuardFacts::default()
        }],
        ..NodeFacts::default()
    }
}

/// The facts of three nodes, with methods that inject faults. A node is given by its index in [`NODES`].
struct Cluster {
    facts: ClusterFacts,
}

impl Cluster {
    fn healthy() -> Self {
        let machine = |(name, number): (&str, u8)| Machine {
            name: name.to_owned(),
            address: format!("10.0.0.{number}"),
            roles: vec!["control-plane".to_owned(), "compute".to_owned()],
            contact: Contact::Reported {
                facts: Box::new(healthy_node(name)),
                // A negligible offset that differs between the machines.
                clock_offset_ms: i64::from(number),
            },
        };
        let facts = ClusterFacts {
            observer: "a".to_owned(),
            now_ms: NOW_MS,
            local_only: false,
            machines: NODES.into_iter().zip(1..).map(machine).collect(),
        };
        Self { facts }
    }

    fn node(&mut self, index: usize) -> &mut NodeFacts {
        match &mut self.facts.machines[index].contact {
            Contact::Reported { facts, .. } => facts,
            other => panic!("{other:?}"),
        }
    }

    fn each_node(&mut self, change: impl Fn(&mut NodeFacts)) {
        for machine in &mut self.facts.machines {
            if let Contact::Reported { facts, .. } = &mut machine.contact {
                change(facts);
            }
        }
    }

    fn compute(&mut self, index: usize) -> &mut ComputeFacts {
        self.node(index).compute.as_mut().unwrap()
    }

    fn each_compute(&mut self, change: impl Fn(&mut ComputeFacts)) {
        self.each_node(|node| change(node.compute.as_mut().unwrap()));
    }

    /// Changes a node's Chainfire member as every node sees it.
    fn update_member(&mut self, index: usize, change: impl Fn(&mut MemberFacts)) {
        self.each_node(|node| change(&mut node.chainfire.as_mut().unwrap().members[index]));
    }

    /// Makes `image` missing on the nodes b and c.
    fn leave_single_copy(&mut self, image: &str) {
        for index in [B, C] {
            let compute = self.compute(index);
            compute.missing_images.push(image.to_owned());
        }
    }

    fn dns(&mut self, index: usize) -> &mut DnsFacts {
        self.node(index).dns.get_or_insert_default()
    }

    /// The result of a node's probe of the guest network, which lists the other nodes that replied.
    fn network_probe(&mut self, index: usize) -> &mut NetworkProbe {
        &mut self.node(index).agents[0].network_probes[0]
    }

    fn database(&mut self) -> &mut FlareDbFacts {
        self.node(A).flaredb.as_mut().unwrap()
    }

    fn set_clock_offset_s(&mut self, index: usize, seconds: i64) {
        if let Contact::Reported { clock_offset_ms, .. } = &mut self.facts.machines[index].contact {
            *clock_offset_ms = seconds * 1000;
        }
    }

    fn stop_process(&mut self, index: usize, process: usize) -> &mut ProcessFacts {
        let process = &mut self.node(index).processes[process];
        process.health.ready = false;
        process.health.pid = None;
        process
    }

    /// Powers a node off, and applies the effects that the other nodes would observe.
    fn power_off(&mut self, index: usize) {
        self.facts.machines[index].contact = Contact::Unreachable("timed out".to_owned());
        self.update_member(index, |member| member.responding = false);
        self.each_compute(|compute| compute.disconnected_nodes.push(NODES[index].to_owned()));
        self.database()
            .down_stores
            .push(format!("flaredb-1-{}", NODES[index]));
    }

    fn make_compute_only(&mut self, index: usize) {
        self.facts.machines[index].roles = vec!["compute".to_owned()];
    }

    fn set_issuer(&mut self, address: &str) {
        self.each_node(|node| node.issuer_address = Some(address.to_owned()));
    }

    /// Reports a cordoned node that is down and has a VM.
    fn abandon_node(&mut self, node: &str) -> &mut AbandonedNode {
        let abandoned_nodes = &mut self.compute(A).abandoned_nodes;
        abandoned_nodes.push(AbandonedNode {
            node: node.to_owned(),
            removed: false,
            vms: vec!["shop/web".to_owned()],
            volumes: Vec::new(),
        });
        abandoned_nodes.last_mut().unwrap()
    }

    /// Makes the agent of node b report a problem under the name `check`.
    fn add_network_problem(&mut self, check: &str) {
        let check = check.to_owned();
        let cause = "as the agent says".to_owned();
        let fix = "allow it".to_owned();
        self.node(B).agents[0].network.push(NetworkProblem {
            check,
            cause,
            fix,
            project: String::new(),
        });
    }
}

type Injection = fn(&mut Cluster);

/// Each row holds the expected findings as `CHECK@NODE`, a substring of the first finding's cause, and the
/// fault to inject. `NODE` is empty for a finding that concerns the whole cluster.
const FAULTS: &[(&str, &str, Injection)] = &[
    ("node-down@b", "b (10.0.0.2) is down", |cluster| {
        cluster.power_off(B)
    }),
    ("node-down@b", "TLS between a and b", |cluster| {
        cluster.facts.machines[B].contact = Contact::Unmonitored("invalid peer certificate".to_owned());
    }),
    ("disk-slow@b", "700 ms for a sync: /data (sdb)", |cluster| {
        cluster.node(B).sync_latencies.push(latency("chainfire", 700))
    }),
    ("two-voters@", "two voters (a, b)", |cluster| {
        cluster.make_compute_only(C)
    }),
    ("issuer-on-one-machine@", "the address of a", |cluster| {
        cluster.set_issuer("10.0.0.1")
    }),
    ("issuer-on-one-machine@", "which no machine has", |cluster| {
        cluster.set_issuer("10.0.0.9")
    }),
    ("node-removal@c", "has failed: no quorum", |cluster| {
        cluster.compute(A).removals.push(RemovalFacts {
            node: "c".into(),
            failed: true,
            detail: "no quorum".into(),
        })
    }),
    ("vms-lost@c", "VM shop/web", |cluster| {
        cluster.abandon_node("c").removed = true
    }),
    // An earlier release has removed this machine, and has kept no record of that.
    ("vms-lost@d", "VM shop/web", |cluster| {
        cluster.abandon_node("d");
    }),
    ("no-backup@", "3 days", |cluster| {
        cluster.each_compute(|compute| compute.unprotected_ms = Some(3 * DAY_S * 1000))
    }),
    ("dns-zone-unserved@b", "example.org", |cluster| {
        cluster.dns(B).unserved.push(zone())
    }),
    ("dns-zone-stale@b", "example.org", |cluster| {
        cluster.dns(B).stale.push(zone())
    }),
    ("dns-notify-rejected@b", "example.org", |cluster| {
        cluster.dns(B).rejected_notifies.push(zone())
    }),
    ("dns-xdp-unavailable@b", "eth0", |cluster| {
        cluster.dns(B).xdp.push(XdpInterface {
            interface: "eth0".into(),
            problem: Some("refused".into()),
            ..Default::default()
        })
    }),
    ("dns-secondary-behind@b", "example.org", |cluster| {
        cluster.dns(B).lagging_secondaries.push(zone())
    }),
    ("dns-ds-pending@", "example.org", |cluster| {
        cluster.each_node(|node| node.dns.get_or_insert_default().awaiting_ds.push(zone()))
    }),
    ("directory-unreachable@b", "corp", |cluster| {
        cluster.node(B).failing_directories = Some(vec![("corp".into(), "refused".into())])
    }),
    ("realm-import-outdated@", "portal", |cluster| {
        cluster.each_node(|node| node.outdated_clients.push(("example".into(), "portal".into())))
    }),
    ("notification-failed@", "ops", |cluster| {
        cluster.each_node(|node| node.failing_targets.push(("ops".into(), "refused".into())))
    }),
    ("node-unmonitored@b", "monitor does not respond", |cluster| {
        cluster.facts.machines[B].contact = Contact::Unmonitored("refused".to_owned());
    }),
    (
        "node-down@b node-down@c chainfire-no-quorum@",
        "is down",
        |cluster| {
            cluster.power_off(B);
            cluster.power_off(C);
            cluster.node(A).chainfire.as_mut().unwrap().quorum = false;
            cluster.node(A).processes[AEGIS].health.ready = false;
            cluster.node(A).guards[0].lease_held = false;
        },
    ),
    ("services-stopped@c", "no service runs", |cluster| {
        for process in 0..PROCESS_COUNT {
            cluster.stop_process(C, process);
        }
        cluster.update_member(C, |member| member.responding = false);
        cluster.database().down_stores.push("flaredb-1-c".to_owned());
    }),
    (
        "process-down@b",
        "aegis is not running; its log ends with: error: no key",
        |cluster| {
            cluster.stop_process(B, AEGIS).last_error = Some("error: no key".to_owned());
            // The API proxy waits for Aegis, and so gets no finding of its own.
            let mut proxy = ProcessFacts {
                role: "api".to_owned(),
                ..ProcessFacts::default()
            };
            proxy.health.pid = Some(2);
            proxy.health.detail = "not ready: aegis: cannot connect".to_owned();
            cluster.node(B).processes.push(proxy);
        },
    ),
    ("process-not-ready@a", "aegis is not ready: starting", |cluster| {
        let health = &mut cluster.node(A).processes[AEGIS].health;
        health.ready = false;
        health.detail = "not ready: starting".to_owned();
    }),
    ("port-in-use@a", "port 8443, which aegis", |cluster| {
        cluster.stop_process(A, AEGIS).taken_port = Some(8443)
    }),
    ("config-invalid@c", "line 3", |cluster| {
        cluster.node(C).config_errors.push("line 3".to_owned())
    }),
    ("address-lost@a", "10.0.0.1", |cluster| {
        // Without its address, the observer cannot tell whether b is really down.
        cluster.power_off(B);
        cluster.node(A).address_missing = true;
        cluster.stop_process(A, AEGIS);
    }),
    ("address-lost@b", "10.0.0.2", |cluster| {
        cluster.node(B).address_missing = true;
        cluster.add_network_problem("host-network-drift");
    }),
    ("clock-skew@c", "20 min behind", |cluster| {
        cluster.set_clock_offset_s(C, -1201)
    }),
    ("clock-skew@a", "20 min behind", |cluster| {
        // Nodes b and c agree with each other, so the observer's own clock is the wrong one.
        cluster.set_clock_offset_s(B, 1200);
        cluster.set_clock_offset_s(C, 1201);
    }),
    ("clock-drift@b", "ahead of that of a", |cluster| {
        cluster.set_clock_offset_s(B, 20)
    }),
    (
        "certificate-expired@a",
        "aegis, monitor expired 10 days ago",
        |cluster| {
            // With expired certificates, the observer cannot tell whether b is really down.
            cluster.power_off(B);
            cluster.node(A).processes[AEGIS].health.ready = false;
            let process_certificates = &mut cluster.node(A).certificates[..PUBLIC_CERTIFICATE];
            for certificate in process_certificates {
                certificate.not_after_s = NOW_S - 10 * DAY_S;
            }
        },
    ),
    ("certificate-expired@b", "public expired", |cluster| {
        cluster.node(B).certificates[PUBLIC_CERTIFICATE].not_after_s = NOW_S - 1
    }),
    ("certificate-not-yet-valid@b", "only in 3 days", |cluster| {
        cluster.node(B).certificates[AEGIS_CERTIFICATE].not_before_s = NOW_S + 3 * DAY_S;
    }),
    ("certificate-unreadable@b", "aegis: empty", |cluster| {
        cluster.node(B).certificates[AEGIS_CERTIFICATE].error = Some("empty".to_owned())
    }),
    ("certificate-expiring@b", "expires in 2 days", |cluster| {
        cluster.node(B).certificates[AEGIS_CERTIFICATE].not_after_s = NOW_S + 2 * DAY_S
    }),
    ("disk-full@b", "4 MiB of 1000 GiB", |cluster| {
        cluster.node(B).disks[0].available_bytes = 4 << 20
    }),
    ("disk-full@b", "no inodes", |cluster| {
        cluster.node(B).disks[0].out_of_inodes = true
    }),
    ("data-missing@b", "raft is missing", |cluster| {
        cluster.node(B).missing_data.push(MissingData {
            process: "flaredb-1".to_owned(),
            cause: "/d/flaredb-1/raft is missing".to_owned(),
            fix: "mount its file system".to_owned(),
        })
    }),
    ("store-damaged@b", "is damaged", |cluster| {
        cluster.node(B).damaged_stores.push(DamagedStore {
            process: "flaredb-1".to_owned(),
            is_repaired: false,
            cause: "/d/flaredb-1/state/0.jnl is damaged".to_owned(),
            fix: "wait".to_owned(),
        })
    }),
    ("store-repaired@b", "kept the damaged files", |cluster| {
        cluster.node(B).damaged_stores.push(DamagedStore {
            process: "flaredb-1".to_owned(),
            is_repaired: true,
            cause: "flaredb-1 has repaired itself, and kept the damaged files".to_owned(),
            fix: "delete them".to_owned(),
        })
    }),
    ("raid-degraded@b", "/dev/md1 lacks 1 of its disks", |cluster| {
        cluster.node(B).degraded_arrays.push(DegradedArray {
            device: "/dev/md1".to_owned(),
            missing_disks: 1,
            rebuilding: false,
        })
    }),
    ("disk-low@b", "almost full", |cluster| {
        cluster.node(B).disks[0].available_bytes = GIB
    }),
    ("forward-drop@b", "as the agent says", |cluster| {
        cluster.add_network_problem("forward-drop")
    }),
    ("input-drop@b", "as the agent says", |cluster| {
        cluster.add_network_problem("input-drop")
    }),
    ("network-overlap@b", "as the agent says", |cluster| {
        cluster.add_network_problem("network-overlap")
    }),
    ("host-network-drift@b", "as the agent says", |cluster| {
        cluster.add_network_problem("host-network-drift")
    }),
    ("firewall-fails-open@b", "as the agent says", |cluster| {
        cluster.add_network_problem("firewall-fails-open")
    }),
    ("uplink-down@b", "as the agent says", |cluster| {
        cluster.add_network_problem("uplink-down")
    }),
    ("address-unreachable@b", "as the agent says", |cluster| {
        cluster.add_network_problem("address-unreachable")
    }),
    ("balancer-unhealthy@b", "as the agent says", |cluster| {
        cluster.add_network_problem("balancer-unhealthy")
    }),
    (
        "guests-unreachable@b",
        "cannot reach those on a, c in the shared network",
        |cluster| {
            // The replies between b and the others are missing in both directions.
            cluster.network_probe(B).replies.clear();
            for node in [A, C] {
                cluster.network_probe(node).replies.retain(|mac| mac != "b");
            }
        },
    ),
    ("port-forward-suspended@b", "as the agent says", |cluster| {
        cluster.add_network_problem("port-forward-suspended")
    }),
    ("guests-unreachable@b", "cannot reach those on a in", |cluster| {
        // No node gets a reply from b in this probe. Only node a missed it in the previous probe too, so
        // the finding does not name node c.
        for node in [A, B, C] {
            let probe = cluster.network_probe(node);
            probe.previous_replies = Some(probe.replies.clone());
            probe.replies.retain(|mac| mac != "b");
        }
        cluster.network_probe(A).previous_replies = Some(vec![]);
    }),
    ("host-network@b", "as the agent says", |cluster| {
        // The agent names a check that this monitor does not know.
        cluster.add_network_problem("of-a-later-release")
    }),
    (
        "chainfire-member-down@",
        "chainfire-c does not respond to a",
        |cluster| {
            cluster.node(A).chainfire.as_mut().unwrap().members[C].responding = false;
        },
    ),
    (
        "chainfire-nospace@",
        "the disk of chainfire-b is full",
        |cluster| {
            cluster.update_member(B, |member| {
                member.errors = ["NOSPACE: the disk is full", "memberID:2 alarm:NOSPACE"]
                    .map(str::to_owned)
                    .into();
            });
        },
    ),
    (
        "chainfire-nospace@",
        "9216 MiB of its quota of 8192 MiB",
        |cluster| {
            cluster.update_member(B, |member| {
                member.errors = vec!["memberID:2 alarm:NOSPACE".to_owned()];
                member.used_bytes = 9 * GIB;
            });
        },
    ),
    ("chainfire-quota@", "soon", |cluster| {
        cluster.update_member(A, |member| member.used_bytes = 7 * GIB)
    }),
    ("chainfire-corrupt@", "CORRUPT", |cluster| {
        cluster.update_member(A, |member| {
            member.errors = vec!["memberID:1 alarm:CORRUPT".to_owned()]
        });
    }),
    ("flaredb-no-leader@", "no placement driver", |cluster| {
        cluster.node(A).flaredb = None
    }),
    ("flaredb-leaderless-regions@", "4 of 11", |cluster| {
        cluster.database().leaderless_regions = 4
    }),
    ("flaredb-store-down@", "flaredb-1-gone", |cluster| {
        cluster.database().down_stores.push("flaredb-1-gone".to_owned())
    }),
    ("flaredb-under-replicated@", "1 of 11", |cluster| {
        cluster.database().under_replicated_regions = 1
    }),
    ("agent-disconnected@b", "agent of b", |cluster| {
        cluster.each_compute(|compute| compute.disconnected_nodes.push("b".to_owned()))
    }),
    ("fencing-lease-lost@b", "no lease", |cluster| {
        cluster.node(B).guards[0].lease_held = false
    }),
    ("fencing-lease-lost@b", "fenced", |cluster| {
        cluster.node(B).guards[0].fenced = true
    }),
    ("image-missing@", "image debian", |cluster| {
        cluster.each_compute(|compute| compute.missing_images.push("debian".to_owned()))
    }),
    ("image-under-replicated@", "images: debian", |cluster| {
        cluster.leave_single_copy("debian")
    }),
    ("volume-missing@b", "shop/on-b", |cluster| {
        cluster.node(B).agents[0]
            .volumes
            .retain(|volume| volume != "on-b")
    }),
    ("volume-missing@", "shop/shared", |cluster| {
        cluster.each_node(|node| {
            node.agents[0].volumes.retain(|volume| volume != "shared");
            node.agents[0].shared_mounted = false;
        });
    }),
    ("vm-failed@b", "shop/web has failed: no disk", |cluster| {
        cluster.each_compute(|compute| {
            let name = "shop/web".to_owned();
            let node = "b".to_owned();
            let reason = "no disk".to_owned();
            compute.failed_vms.push(FailedVm { name, node, reason });
        });
    }),
    ("disk-missing@b", "shop/web lacks a disk: why", |cluster| {
        cluster.each_compute(|compute| compute.missing_disks.push(web_on_b()))
    }),
    ("ha-waiting@b", "shop/web waits for its node: why", |cluster| {
        cluster.each_compute(|compute| compute.waiting_vms.push(web_on_b()))
    }),
    ("replication-lag@b", "shop/web lags: why", |cluster| {
        cluster.each_compute(|compute| compute.lagging_replicas.push(web_on_b()))
    }),
    (
        "disk-damaged@b",
        "root disk of the VM shop/web is damaged: why",
        |cluster| {
            report_damage(cluster, "root", "shop/web");
        },
    ),
    (
        "disk-damaged@b",
        "volume shop/data, which the VM shop/web uses, is damaged",
        |cluster| {
            report_damage(cluster, "volume", "shop/data");
        },
    ),
    (
        "replica-damaged@b",
        "replica of the VM shop/web is damaged: why",
        |cluster| {
            report_damage(cluster, "replica", "shop/web");
        },
    ),
    (
        "image-damaged@b",
        "image 0a1b, which the VM shop/web uses, is damaged",
        |cluster| {
            report_damage(cluster, "image", "0a1b");
        },
    ),
    ("pool-unavailable@a", "cannot be used: why", |cluster| {
        cluster.node(A).agents[0].pools = vec![PoolFacts {
            error: "why".to_owned(),
            ..PoolFacts::default()
        }];
    }),
    ("pool-failed@a", "writes of its guests: why", |cluster| {
        cluster.node(A).agents[0].pools = vec![PoolFacts {
            error: "why".to_owned(),
            has_failed: true,
            ..PoolFacts::default()
        }];
    }),
    ("disk-full@a", "the storage pool", |cluster| {
        cluster.node(A).agents[0].pools = vec![PoolFacts {
            total_bytes: 1 << 40,
            ..PoolFacts::default()
        }];
    }),
    ("disk-superseded@b", "shop/web was restarted", |cluster| {
        cluster.each_compute(|compute| compute.superseded_disks.push(disk_of_web()));
    }),
    ("volume-missing@", "RBD image of the volume shop/web", |cluster| {
        cluster.each_compute(|compute| compute.rbd_volumes.push(disk_of_web()));
        cluster.node(A).agents[0].rbd_volumes = Some(Vec::new());
    }),
    ("stranded-resources@", "`shop` still owns VMs (1)", |cluster| {
        cluster.node(B).stranded.push(StrandedProject {
            id: "7".to_owned(),
            name: "shop".to_owned(),
            resources: "VMs (1)".to_owned(),
        });
    }),
    // Two databases belong to no project. The cause ends with their number.
    ("orphans@", ": 2", |cluster| cluster.database().orphans = 2),
    ("backup-overdue@", "shop/nightly was due 3 h ago", |cluster| {
        cluster.each_compute(|compute| compute.backups[0].due_ms = Some(NOW_MS - 3 * HOUR_MS));
    }),
    (
        "backup-overdue@",
        "the cluster backup was due 2 days ago",
        |cluster| {
            cluster.each_compute(|compute| {
                compute.backups[0] = BackupFacts {
                    due_ms: Some(NOW_MS - 2 * DAY_S * 1000),
                    next_due_ms: Some(NOW_MS - DAY_S * 1000),
                    running: true,
                    ..BackupFacts::default()
                };
            });
        },
    ),
    ("backup-failed@", "failed: no route", |cluster| {
        cluster.each_compute(|compute| compute.backups[0].error = Some("no route".to_owned()))
    }),
    (
        "backup-damaged@",
        "the cluster has 2 damaged backups on the target nas",
        |cluster| {
            cluster.each_compute(|compute| {
                compute.backup_integrity.push(BackupIntegrityFacts {
                    target: "nas".to_owned(),
                    is_cluster: true,
                    damaged_backups: 2,
                    ..Default::default()
                });
            });
        },
    ),
    ("backup-scrub-failed@", "permission denied", |cluster| {
        cluster.each_compute(|compute| {
            compute.backup_integrity.push(BackupIntegrityFacts {
                error: Some("permission denied".to_owned()),
                ..Default::default()
            });
        });
    }),
    ("backup-repository-missing@b", "not mounted", |cluster| {
        cluster.compute(B).backup_targets.push(BackupTargetFacts {
            missing: Some("not mounted".to_owned()),
            ..BackupTargetFacts::default()
        });
    }),
    ("backup-target-unreachable@b", "no route", |cluster| {
        cluster.compute(B).backup_targets.push(BackupTargetFacts {
            unreachable: Some("no route".to_owned()),
            ..BackupTargetFacts::default()
        });
    }),
    ("volatile-directory@b", "in memory", |cluster| {
        cluster.compute(B).backup_targets.push(BackupTargetFacts {
            volatility: Some("in memory".to_owned()),
            ..BackupTargetFacts::default()
        });
    }),
    (
        "volatile-directory@a",
        "the shared directory is in memory",
        |cluster| {
            cluster.node(A).agents[0].shared_volatility = Some("in memory".to_owned());
        },
    ),
    ("merge-blocked@a", "VM web: not enough space", |cluster| {
        cluster.node(A).agents[0].blocked_merges = vec!["VM web: not enough space".to_owned()];
    }),
    ("hypervisor-unavailable@a", "`firecracker`: no KVM", |cluster| {
        cluster.node(A).agents[0].unavailable_hypervisors =
            [("firecracker".to_owned(), "no KVM".to_owned())].into();
    }),
    ("keys-exposed@", "after the removal of d-1", |cluster| {
        let keys = cluster.node(B).keys.get_or_insert_default();
        keys.phase = "idle".to_owned();
        keys.exposed_to = vec!["d-1".to_owned()];
    }),
    ("key-rotation@", "waits for b-1", |cluster| {
        let keys = cluster.node(A).keys.get_or_insert_default();
        keys.phase = "replacing_ca".to_owned();
        keys.waiting_for = vec!["b-1".to_owned()];
    }),
    ("rollout-failed@", "b rolled back", |cluster| {
        cluster.node(A).failed_rollout.get_or_insert_default().message = "b rolled back".to_owned();
    }),
    ("api-address-down@", "10.0.0.9; on b: needs root", |cluster| {
        for node in [A, B, C] {
            cluster.node(node).api_address.get_or_insert_default().address = "10.0.0.9".to_owned();
        }
        cluster.node(B).api_address.get_or_insert_default().problem = Some("needs root".to_owned());
    }),
    ("api-address-partial@", "10.0.0.9 cannot move to b", |cluster| {
        for node in [A, C] {
            cluster.node(node).api_address.get_or_insert_default().address = "10.0.0.9".to_owned();
        }
        cluster.node(A).api_address.get_or_insert_default().is_held = true;
        cluster.node(B).processes[0].role = "api".to_owned();
    }),
    (
        "upgrade-not-finalized@",
        "at feature level 1, but its machines support level 2",
        |cluster| {
            let status = cluster.node(A).feature_level.get_or_insert_default();
            status.level = 1;
            status.newest = 2;
        },
    ),
    (
        "upgrade-not-finalized@",
        "has not reached b-1/node/b/agent",
        |cluster| {
            let status = cluster.node(A).feature_level.get_or_insert_default();
            status.newest = 1;
            status.outdated = vec!["b-1/node/b/agent".to_owned()];
        },
    ),
    (
        "build-outdated@",
        "the build of b-1/node/b/agent is older",
        |cluster| {
            cluster.node(B).feature_level.get_or_insert_default().outdated =
                vec!["b-1/node/b/agent".to_owned()];
        },
    ),
    ("restore-drill@", "is a restore drill", |cluster| {
        cluster.each_node(|node| node.drill = true)
    }),
    ("check-failed@a", "cannot check flaredb-pd", |cluster| {
        cluster.node(A).flaredb = None;
        cluster
            .node(A)
            .failed_probes
            .push(("flaredb-pd".to_owned(), "timed out".to_owned()));
    }),
];

/// Unusual states that must not raise a finding.
const HARMLESS: &[Injection] = &[
    |cluster| {
        cluster.abandon_node("c");
    },
    |cluster| {
        cluster.make_compute_only(B);
        cluster.make_compute_only(C);
        cluster.set_issuer("10.0.0.1");
    },
    // No change at all.
    |_| {},
    // A clock offset just below the threshold.
    |cluster| cluster.set_clock_offset_s(B, 9),
    // A sync latency just below the threshold.
    |cluster| cluster.node(B).sync_latencies.push(latency("chainfire", 499)),
    // Only one hour without a cluster backup.
    |cluster| cluster.each_compute(|compute| compute.unprotected_ms = Some(HOUR_MS)),
    // A backup that is late, but within its grace period.
    |cluster| {
        cluster.each_compute(|compute| {
            let late = &mut compute.backups[0];
            late.due_ms = Some(NOW_MS - 2 * HOUR_MS);
            late.grace_ms = Some(2 * HOUR_MS);
        });
    },
    // An image that two of the three servers have.
    |cluster| cluster.compute(B).missing_images.push("being-copied".to_owned()),
    |cluster| cluster.compute(A).missing_images.push("being-copied".to_owned()),
    // A learner that does not respond.
    |cluster| {
        cluster.update_member(C, |member| {
            member.learner = true;
            member.responding = false;
        })
    },
    // An agent that has not reported, which does not prove that its volumes are missing.
    |cluster| cluster.node(B).agents.clear(),
    // A long backup that is still running before the next one is due.
    |cluster| {
        cluster.each_compute(|compute| {
            compute.backups[0].due_ms = Some(NOW_MS - 2 * HOUR_MS);
            compute.backups[0].running = true;
        })
    },
    // A small disk with few free bytes, but a large free share.
    |cluster| {
        let disk = &mut cluster.node(B).disks[0];
        disk.size_bytes = 8 * GIB;
        disk.available_bytes = 3 * GIB;
    },
];

fn report(inject: Injection) -> HealthReport {
    let mut cluster = Cluster::healthy();
    inject(&mut cluster);
    HealthReport::from_facts(&cluster.facts)
}

/// Formats the findings as `CHECK@NODE`, separated by spaces.
fn names(findings: &[Finding]) -> String {
    let names: Vec<_> = findings
        .iter()
        .map(|finding| format!("{}@{}", finding.check, finding.node))
        .collect();
    names.join(" ")
}

#[test]
fn a_healthy_cluster_has_no_findings() {
    for inject in HARMLESS {
        let report = report(*inject);
        assert_eq!(names(&report.findings).as_str(), "");
        assert!(report.healthy);
    }
}

#[test]
fn each_fault_raises_exactly_its_expected_findings() {
    for (expected, cause, inject) in FAULTS {
        let report = report(*inject);
        assert_eq!(names(&report.findings), *expected, "{cause}");
        let first = &report.findings[0];
        assert!(first.cause.contains(cause) && !first.fix.is_empty(), "{first:?}");
        // Warnings do not make the cluster unhealthy.
        assert_eq!(report.healthy, first.severity == crate::Severity::Warning);
    }
}

#[test]
fn an_under_replicated_image_is_reported_in_its_project() {
    let report = report(|cluster| {
        for image in ["debian", "shop/a", "shop/b"] {
            cluster.leave_single_copy(image);
        }
    });
    let projects: Vec<_> = report.findings.iter().map(|finding| &finding.project).collect();
    assert_eq!(projects, ["", "shop"]);
    assert!(report.findings[1].cause.ends_with("images: shop/a, shop/b"));
}

#[test]
fn every_check_is_tested_and_documented() {
    let expected_findings = FAULTS.iter().flat_map(|(expected, ..)| expected.split(' '));
    let mut tested: BTreeSet<_> = expected_findings
        .filter_map(|finding| finding.split('@').next())
        .collect();
    // Only clients run this check. It is covered by the test of API addresses below.
    tested.insert("api-unreachable");
    assert_eq!(tested, CHECKS.iter().map(|check| check.name).collect());

    let guide = include_str!("../../../../../docs/guides/health.md");
    for check in CHECKS {
        let row = format!("| `{}` | {} |", check.name, check.severity.as_str());
        assert!(guide.contains(&row), "{row}");
    }
}

#[test]
fn an_isolated_observer_does_not_report_others_as_down() {
    let lost = report(|cluster| cluster.power_off(B));
    let isolated = report(|cluster| {
        cluster.power_off(B);
        cluster.node(A).address_missing = true;
    });
    assert_eq!(lost.nodes[B].state, NodeState::Down);
    assert_eq!(isolated.nodes[B].state, NodeState::Unknown);
}

#[test]
fn a_client_without_a_report_diagnoses_the_api_addresses() {
    // An API address either responds to `/readyz`, or the connection to it fails.
    let responds = |text: &str, waiting_for_header: Option<&str>| -> Result<Readiness, String> {
        Ok(Readiness {
            ready: text == "ok",
            waiting_for: waiting_for_header.map(str::to_owned),
            text: text.to_owned(),
        })
    };
    let fails = |error: &str| -> Result<Readiness, String> { Err(error.to_owned()) };
    // Returns the findings for a list of addresses.
    let check = |results: &[Result<Readiness, String>]| {
        let endpoint = |result: &Result<Readiness, String>| EndpointFacts {
            url: "https://a".to_owned(),
            readiness: result.clone(),
        };
        let endpoints: Vec<_> = results.iter().map(endpoint).collect();
        names(&diagnose_endpoints(&endpoints))
    };
    let no_header = None;
    let ready = || responds("ok", no_header);
    let no_quorum = || {
        responds(
            "not ready: aegis is not ready; Chainfire has no quorum",
            no_header,
        )
    };
    assert_eq!(check(&[ready()]), "");

    // If there is a `Hearth-Waiting-For` header, it decides, whatever the text says.
    let only_header_names_quorum = responds("reworded", Some("aegis,quorum"));
    assert_eq!(check(&[only_header_names_quorum]), "chainfire-no-quorum@");
    let only_text_names_quorum = responds("aegis: no quorum", Some("aegis"));
    assert_eq!(check(&[only_text_names_quorum]), "process-not-ready@");

    // The quorum counts as lost only if every address that responds says so.
    assert_eq!(
        check(&[no_quorum(), fails("refused")]),
        "chainfire-no-quorum@ api-unreachable@"
    );
    assert_eq!(check(&[no_quorum(), ready()]), "process-not-ready@");

    assert_eq!(
        check(&[fails("invalid peer certificate: certificate expired: at")]),
        "certificate-expired@"
    );
    assert_eq!(
        check(&[fails("certificate not valid yet: at")]),
        "certificate-not-yet-valid@"
    );
}

#[test]
fn only_a_large_offset_of_the_clients_clock_is_reported() {
    assert_eq!(diagnose_client_clock(59_000), None);
    assert!(
        diagnose_client_clock(600_000)
            .unwrap()
            .cause
            .contains("10 min behind")
    );
}

#[test]
fn a_slow_response_is_not_mistaken_for_clock_offset() {
    // The first pair is the start and end of a request by the local clock. The second is the start and end of
    // its handling by the remote clock. The remote times fit into this slow request, so they prove no offset.
    assert_eq!(clock_offset_ms((0, 90_000), (80_000, 81_000)), 0);
    // Here they fit only if the remote clock is at least 59.5 s ahead, or that far behind.
    assert_eq!(clock_offset_ms((0, 2000), (60_500, 61_500)), 59_500);
    assert_eq!(clock_offset_ms((60_000, 62_000), (500, 1500)), -59_500);
}

#[test]
fn only_lost_stores_get_advice_that_discards_data() {
    let advises_data_loss = |inject: Injection| {
        report(inject)
            .findings
            .iter()
            .any(|finding| finding.fix.contains("runbooks/lost-") || finding.fix.contains("store remove"))
    };
    assert!(advises_data_loss(|cluster| {
        cluster.database().leaderless_regions = 1;
    }));
    assert!(!advises_data_loss(|cluster| {
        // The store that seems down may only have a slow disk.
        cluster.database().leaderless_regions = 1;
        cluster.database().down_stores.push("flaredb-1-b".into());
        cluster
            .node(B)
            .sync_latencies
            .push(latency("flaredb-server", 2000));
    }));
    assert!(!advises_data_loss(|cluster| {
        // All members still run.
        cluster.each_node(|node| node.chainfire.as_mut().unwrap().quorum = false);
    }));
    assert!(advises_data_loss(|cluster| {
        cluster.stop_process(B, CHAINFIRE);
        cluster.stop_process(C, CHAINFIRE);
        cluster.each_node(|node| node.chainfire.as_mut().unwrap().quorum = false);
    }));
}

fn latency(role: &str, latency_ms: u64) -> SyncLatency {
    SyncLatency {
        role: role.into(),
        process: role.into(),
        disk: "/data (sdb)".into(),
        latency_ms,
    }
}

fn zone() -> ZoneProblem {
    ZoneProblem {
        zone: "example.org".into(),
        ..ZoneProblem::default()
    }
}

fn web_on_b() -> FailedVm {
    FailedVm {
        name: "shop/web".to_owned(),
        node: "b".to_owned(),
        reason: "why".to_owned(),
    }
}

fn report_damage(cluster: &mut Cluster, kind: &str, name: &str) {
    let copy = DamagedCopy {
        kind: kind.to_owned(),
        name: name.to_owned(),
        node: "b".to_owned(),
        detail: "why".to_owned(),
        vms: vec!["shop/web".to_owned()],
    };
    cluster.each_compute(|compute| compute.damaged_copies.push(copy.clone()));
}

fn disk_of_web() -> VolumeFacts {
    VolumeFacts {
        id: "id".to_owned(),
        name: "shop/web".to_owned(),
        node: Some("b".to_owned()),
    }
}
