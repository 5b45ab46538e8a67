//! Injects faults into the facts of a healthy cluster, and checks that each raises its own finding and no
//! other.

use std::collections::BTreeSet;

use super::*;
use crate::facts::*;
use crate::{CHECKS, HealthReport, NodeState};

const NOW_S: u64 = 1_800_000_000;
const NOW_MS: u64 = NOW_S * 1000;
const DAY_S: u64 = 86_400;
const GIB: u64 = 1 << 30;
const NODES: [&str; 3] = ["a", "b", "c"];

// Indexes into the processes of `healthy_node`.
const CHAINFIRE: usize = 0;
const AEGIS: usize = 1;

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
            pools: vec![],
            network: vec![],
            network_probes: vec![NetworkProbe {
                network: 0,
                name: "the shared network".to_owned(),
                mac: name.to_owned(),
                previous_replies: None,
                replies: ["a", "b", "c"]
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

    fn update_member(&mut self, index: usize, change: impl Fn(&mut MemberFacts)) {
        self.each_node(|node| change(&mut node.chainfire.as_mut().unwrap().members[index]));
    }

    /// Makes `image` missing on all nodes but the first.
    fn leave_single_copy(&mut self, image: &str) {
        for index in [1, 2] {
            let compute = self.compute(index);
            compute.missing_images.push(image.to_owned());
        }
    }

    fn database(&mut self) -> &mut FlareDbFacts {
        self.node(0).flaredb.as_mut().unwrap()
    }

    fn skew(&mut self, index: usize, seconds: i64) {
        if let Contact::Reported { clock_offset_ms, .. } = &mut self.facts.machines[index].contact {
            *clock_offset_ms = seconds * 1000;
        }
    }

    fn stop(&mut self, index: usize, process: usize) -> &mut ProcessFacts {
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

    fn add_network_problem(&mut self, check: &str) {
        let check = check.to_owned();
        let cause = "as the agent says".to_owned();
        let fix = "allow it".to_owned();
        self.node(1).agents[0].network.push(NetworkProblem {
            check,
            cause,
            fix,
            project: String::new(),
        });
    }
}

type Injection = fn(&mut Cluster);

/// Each row holds the expected findings as `CHECK@NODE`, a substring of the first finding's cause, and the
/// fault to inject.
const FAULTS: &[(&str, &str, Injection)] = &[
    ("node-down@b", "b (10.0.0.2) is down", |c| c.power_off(1)),
    ("node-down@b", "TLS between a and b", |c| {
        c.facts.machines[1].contact = Contact::Unmonitored("invalid peer certificate".to_owned());
    }),
    ("disk-slow@b", "700 ms for a sync: /data (sdb)", |c| {
        c.node(1).sync_latencies.push(latency("chainfire", 700))
    }),
    ("no-backup@", "3 days", |c| {
        c.each_compute(|compute| compute.unprotected_ms = Some(3 * DAY_S * 1000))
    }),
    ("dns-zone-unserved@b", "example.org", |c| {
        c.node(1).dns.get_or_insert_default().unserved.push(zone())
    }),
    ("dns-zone-stale@b", "example.org", |c| {
        c.node(1).dns.get_or_insert_default().stale.push(zone())
    }),
    ("dns-notify-rejected@b", "example.org", |c| {
        c.node(1)
            .dns
            .get_or_insert_default()
            .rejected_notifies
            .push(zone())
    }),
    ("dns-ds-pending@", "example.org", |c| {
        c.each_node(|node| node.dns.get_or_insert_default().awaiting_ds.push(zone()))
    }),
    ("directory-unreachable@b", "corp", |c| {
        c.node(1).failing_directories = Some(vec![("corp".into(), "refused".into())])
    }),
    ("notification-failed@", "ops", |c| {
        c.each_node(|node| node.failing_targets.push(("ops".into(), "refused".into())))
    }),
    ("node-unmonitored@b", "monitor does not respond", |c| {
        c.facts.machines[1].contact = Contact::Unmonitored("refused".to_owned());
    }),
    ("node-down@b node-down@c chainfire-no-quorum@", "is down", |c| {
        c.power_off(1);
        c.power_off(2);
        c.node(0).chainfire.as_mut().unwrap().quorum = false;
        c.node(0).processes[AEGIS].health.ready = false;
        c.node(0).guards[0].lease_held = false;
    }),
    ("services-stopped@c", "no service runs", |c| {
        for process in 0..5 {
            c.stop(2, process);
        }
        c.update_member(2, |member| member.responding = false);
        c.database().down_stores.push("flaredb-1-c".to_owned());
    }),
    (
        "process-down@b",
        "aegis is not running; its log ends with: error: no key",
        |c| {
            c.stop(1, AEGIS).last_error = Some("error: no key".to_owned());
            let mut proxy = ProcessFacts {
                role: "api".to_owned(),
                ..ProcessFacts::default()
            };
            proxy.health.pid = Some(2);
            proxy.health.detail = "not ready: aegis: cannot connect".to_owned();
            c.node(1).processes.push(proxy);
        },
    ),
    ("process-not-ready@a", "aegis is not ready: starting", |c| {
        let health = &mut c.node(0).processes[AEGIS].health;
        health.ready = false;
        health.detail = "not ready: starting".to_owned();
    }),
    ("port-in-use@a", "port 8443, which aegis", |c| {
        c.stop(0, AEGIS).taken_port = Some(8443)
    }),
    ("config-invalid@c", "line 3", |c| {
        c.node(2).config_errors.push("line 3".to_owned())
    }),
    ("address-lost@a", "10.0.0.1", |c| {
        c.power_off(1);
        c.node(0).address_missing = true;
        c.stop(0, AEGIS);
    }),
    ("address-lost@b", "10.0.0.2", |c| {
        c.node(1).address_missing = true;
        c.add_network_problem("host-network-drift");
    }),
    ("clock-skew@c", "20 min behind", |c| c.skew(2, -1201)),
    ("clock-skew@a", "20 min behind", |c| {
        c.skew(1, 1200);
        c.skew(2, 1201);
    }),
    ("clock-drift@b", "ahead of that of a", |c| c.skew(1, 20)),
    (
        "certificate-expired@a",
        "aegis, monitor expired 10 days ago",
        |c| {
            c.power_off(1);
            c.node(0).processes[AEGIS].health.ready = false;
            for certificate in &mut c.node(0).certificates[..2] {
                certificate.not_after_s = NOW_S - 10 * DAY_S;
            }
        },
    ),
    ("certificate-expired@b", "public expired", |c| {
        c.node(1).certificates[2].not_after_s = NOW_S - 1
    }),
    ("certificate-not-yet-valid@b", "only in 3 days", |c| {
        c.node(1).certificates[0].not_before_s = NOW_S + 3 * DAY_S;
    }),
    ("certificate-unreadable@b", "aegis: empty", |c| {
        c.node(1).certificates[0].error = Some("empty".to_owned())
    }),
    ("certificate-expiring@b", "expires in 2 days", |c| {
        c.node(1).certificates[0].not_after_s = NOW_S + 2 * DAY_S
    }),
    ("disk-full@b", "4 MiB of 1000 GiB", |c| {
        c.node(1).disks[0].available_bytes = 4 << 20
    }),
    ("disk-full@b", "no inodes", |c| {
        c.node(1).disks[0].out_of_inodes = true
    }),
    ("data-missing@b", "raft is missing", |c| {
        c.node(1).missing_data.push(MissingData {
            process: "flaredb-1".to_owned(),
            cause: "/d/flaredb-1/raft is missing".to_owned(),
            fix: "mount its file system".to_owned(),
        })
    }),
    ("raid-degraded@b", "/dev/md1 lacks 1 of its disks", |c| {
        c.node(1).degraded_arrays.push(DegradedArray {
            device: "/dev/md1".to_owned(),
            missing_disks: 1,
            rebuilding: false,
        })
    }),
    ("disk-low@b", "almost full", |c| {
        c.node(1).disks[0].available_bytes = GIB
    }),
    ("forward-drop@b", "as the agent says", |c| {
        c.add_network_problem("forward-drop")
    }),
    ("input-drop@b", "as the agent says", |c| {
        c.add_network_problem("input-drop")
    }),
    ("network-overlap@b", "as the agent says", |c| {
        c.add_network_problem("network-overlap")
    }),
    ("host-network-drift@b", "as the agent says", |c| {
        c.add_network_problem("host-network-drift")
    }),
    ("firewall-fails-open@b", "as the agent says", |c| {
        c.add_network_problem("firewall-fails-open")
    }),
    ("uplink-down@b", "as the agent says", |c| {
        c.add_network_problem("uplink-down")
    }),
    ("address-unreachable@b", "as the agent says", |c| {
        c.add_network_problem("address-unreachable")
    }),
    ("balancer-unhealthy@b", "as the agent says", |c| {
        c.add_network_problem("balancer-unhealthy")
    }),
    (
        "guests-unreachable@b",
        "cannot reach those on a, c in the shared network",
        |c| {
            for node in 0..3 {
                c.node(node).agents[0].network_probes[0]
                    .replies
                    .retain(|mac| node != 1 && mac != "b");
            }
        },
    ),
    ("port-forward-suspended@b", "as the agent says", |c| {
        c.add_network_problem("port-forward-suspended")
    }),
    ("guests-unreachable@b", "cannot reach those on a in", |c| {
        for node in 0..3 {
            let probe = &mut c.node(node).agents[0].network_probes[0];
            probe.previous_replies = Some(probe.replies.clone());
            probe.replies.retain(|mac| mac != "b");
        }
        c.node(0).agents[0].network_probes[0].previous_replies = Some(vec![]);
    }),
    ("host-network@b", "as the agent says", |c| {
        c.add_network_problem("of-a-later-release")
    }),
    (
        "chainfire-member-down@",
        "chainfire-c does not respond to a",
        |c| {
            c.node(0).chainfire.as_mut().unwrap().members[2].responding = false;
        },
    ),
    ("chainfire-nospace@", "the disk of chainfire-b is full", |c| {
        c.update_member(1, |member| {
            member.errors = ["NOSPACE: the disk is full", "memberID:2 alarm:NOSPACE"]
                .map(str::to_owned)
                .into();
        });
    }),
    ("chainfire-nospace@", "9216 MiB of its quota of 8192 MiB", |c| {
        c.update_member(1, |member| {
            member.errors = vec!["memberID:2 alarm:NOSPACE".to_owned()];
            member.used_bytes = 9 * GIB;
        });
    }),
    ("chainfire-quota@", "soon", |c| {
        c.update_member(0, |member| member.used_bytes = 7 * GIB)
    }),
    ("chainfire-corrupt@", "CORRUPT", |c| {
        c.update_member(0, |member| {
            member.errors = vec!["memberID:1 alarm:CORRUPT".to_owned()]
        });
    }),
    ("flaredb-no-leader@", "no placement driver", |c| {
        c.node(0).flaredb = None
    }),
    ("flaredb-leaderless-regions@", "4 of 11", |c| {
        c.database().leaderless_regions = 4
    }),
    ("flaredb-store-down@", "flaredb-1-gone", |c| {
        c.database().down_stores.push("flaredb-1-gone".to_owned())
    }),
    ("flaredb-under-replicated@", "1 of 11", |c| {
        c.database().under_replicated_regions = 1
    }),
    ("agent-disconnected@b", "agent of b", |c| {
        c.each_compute(|compute| compute.disconnected_nodes.push("b".to_owned()))
    }),
    ("fencing-lease-lost@b", "no lease", |c| {
        c.node(1).guards[0].lease_held = false
    }),
    ("fencing-lease-lost@b", "fenced", |c| {
        c.node(1).guards[0].fenced = true
    }),
    ("image-missing@", "image debian", |c| {
        c.each_compute(|compute| compute.missing_images.push("debian".to_owned()))
    }),
    ("image-under-replicated@", "images: debian", |c| {
        c.leave_single_copy("debian")
    }),
    ("volume-missing@b", "shop/on-b", |c| {
        drop(c.node(1).agents[0].volumes.remove(0))
    }),
    ("volume-missing@", "shop/shared", |c| {
        c.each_node(|node| {
            node.agents[0].volumes.pop();
            node.agents[0].shared_mounted = false;
        });
    }),
    ("vm-failed@b", "shop/web has failed: no disk", |c| {
        c.each_compute(|compute| {
            let name = "shop/web".to_owned();
            let node = "b".to_owned();
            let reason = "no disk".to_owned();
            compute.failed_vms.push(FailedVm { name, node, reason });
        });
    }),
    ("disk-missing@b", "shop/web lacks a disk: why", |c| {
        c.each_compute(|compute| compute.missing_disks.push(web_on_b()))
    }),
    ("ha-waiting@b", "shop/web waits for its node: why", |c| {
        c.each_compute(|compute| compute.waiting_vms.push(web_on_b()))
    }),
    ("replication-lag@b", "shop/web lags: why", |c| {
        c.each_compute(|compute| compute.lagging_replicas.push(web_on_b()))
    }),
    ("pool-unavailable@a", "cannot be used: why", |c| {
        c.node(0).agents[0].pools = vec![PoolFacts {
            error: "why".to_owned(),
            ..PoolFacts::default()
        }];
    }),
    ("disk-full@a", "the storage pool", |c| {
        c.node(0).agents[0].pools = vec![PoolFacts {
            total_bytes: 1 << 40,
            ..PoolFacts::default()
        }];
    }),
    ("disk-superseded@b", "shop/web was restarted", |c| {
        c.each_compute(|compute| compute.superseded_disks.push(disk_of_web()));
    }),
    ("volume-missing@", "RBD image of the volume shop/web", |c| {
        c.each_compute(|compute| compute.rbd_volumes.push(disk_of_web()));
        c.node(0).agents[0].rbd_volumes = Some(Vec::new());
    }),
    ("stranded-resources@", "`shop` still owns VMs (1)", |c| {
        c.node(1).stranded.push(StrandedProject {
            id: "7".to_owned(),
            name: "shop".to_owned(),
            resources: "VMs (1)".to_owned(),
        });
    }),
    ("orphans@", ": 2", |c| c.database().orphans = 2),
    ("backup-overdue@", "shop/nightly was due 3 h ago", |c| {
        c.each_compute(|compute| compute.backups[0].due_ms = Some(NOW_MS - 3 * 3_600_000));
    }),
    ("backup-overdue@", "the cluster backup was due 2 days ago", |c| {
        c.each_compute(|compute| {
            compute.backups[0] = BackupFacts {
                due_ms: Some(NOW_MS - 2 * DAY_S * 1000),
                next_due_ms: Some(NOW_MS - DAY_S * 1000),
                running: true,
                ..BackupFacts::default()
            };
        });
    }),
    ("backup-failed@", "failed: no route", |c| {
        c.each_compute(|compute| compute.backups[0].error = Some("no route".to_owned()))
    }),
    ("backup-repository-missing@b", "not mounted", |c| {
        c.compute(1).backup_targets.push(BackupTargetFacts {
            missing: Some("not mounted".to_owned()),
            ..BackupTargetFacts::default()
        });
    }),
    ("backup-target-unreachable@b", "no route", |c| {
        c.compute(1).backup_targets.push(BackupTargetFacts {
            unreachable: Some("no route".to_owned()),
            ..BackupTargetFacts::default()
        });
    }),
    ("volatile-directory@b", "in memory", |c| {
        c.compute(1).backup_targets.push(BackupTargetFacts {
            volatility: Some("in memory".to_owned()),
            ..BackupTargetFacts::default()
        });
    }),
    ("volatile-directory@a", "the shared directory is in memory", |c| {
        c.node(0).agents[0].shared_volatility = Some("in memory".to_owned());
    }),
    ("merge-blocked@a", "VM web: not enough space", |c| {
        c.node(0).agents[0].blocked_merges = vec!["VM web: not enough space".to_owned()];
    }),
    ("keys-exposed@", "after the removal of d-1", |c| {
        let keys = c.node(1).keys.get_or_insert_default();
        keys.phase = "idle".to_owned();
        keys.exposed_to = vec!["d-1".to_owned()];
    }),
    ("key-rotation@", "waits for b-1", |c| {
        let keys = c.node(0).keys.get_or_insert_default();
        keys.phase = "replacing_ca".to_owned();
        keys.waiting_for = vec!["b-1".to_owned()];
    }),
    (
        "upgrade-not-finalized@",
        "at feature level 1, but its machines support level 2",
        |c| {
            let status = c.node(0).feature_level.get_or_insert_default();
            status.level = 1;
            status.newest = 2;
        },
    ),
    (
        "upgrade-not-finalized@",
        "has not reached b-1/node/b/agent",
        |c| {
            let status = c.node(0).feature_level.get_or_insert_default();
            status.newest = 1;
            status.outdated = vec!["b-1/node/b/agent".to_owned()];
        },
    ),
    ("build-outdated@", "the build of b-1/node/b/agent is older", |c| {
        c.node(1).feature_level.get_or_insert_default().outdated = vec!["b-1/node/b/agent".to_owned()];
    }),
    ("restore-drill@", "is a restore drill", |c| {
        c.each_node(|node| node.drill = true)
    }),
    ("check-failed@a", "cannot check flaredb-pd", |c| {
        c.node(0).flaredb = None;
        c.node(0)
            .failed_probes
            .push(("flaredb-pd".to_owned(), "timed out".to_owned()));
    }),
];

/// Unusual states that must not raise a finding.
const HARMLESS: &[Injection] = &[
    |_| {},
    // A clock offset, a sync latency and a time without backups that are below their thresholds.
    |c| c.skew(1, 9),
    |c| c.node(1).sync_latencies.push(latency("chainfire", 499)),
    |c| c.each_compute(|compute| compute.unprotected_ms = Some(3_600_000)),
    // A backup that is late, but within its grace period.
    |c| {
        c.each_compute(|compute| {
            let late = &mut compute.backups[0];
            late.due_ms = Some(NOW_MS - 7_200_000);
            late.grace_ms = Some(7_200_000);
        });
    },
    // An image that two of the three servers have.
    |c| c.compute(1).missing_images.push("being-copied".to_owned()),
    |c| c.compute(0).missing_images.push("being-copied".to_owned()),
    // A learner that does not respond.
    |c| {
        c.update_member(2, |member| {
            member.learner = true;
            member.responding = false;
        })
    },
    // An agent that has not reported, which does not prove that its volumes are missing.
    |c| c.node(1).agents.clear(),
    // A long backup that is still running before the next one is due.
    |c| {
        c.each_compute(|compute| {
            compute.backups[0].due_ms = Some(NOW_MS - 7_200_000);
            compute.backups[0].running = true;
        })
    },
    // A small disk with few free bytes, but a large free share.
    |c| {
        let disk = &mut c.node(1).disks[0];
        disk.size_bytes = 8 * GIB;
        disk.available_bytes = 3 * GIB;
    },
];

fn report(inject: Injection) -> HealthReport {
    let mut cluster = Cluster::healthy();
    inject(&mut cluster);
    HealthReport::from_facts(&cluster.facts)
}

fn names(findings: &[Finding]) -> String {
    let names = findings
        .iter()
        .map(|finding| format!("{}@{}", finding.check, finding.node));
    names.collect::<Vec<_>>().join(" ")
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
        assert_eq!(report.healthy, first.severity == crate::Severity::Warning);
    }
}

#[test]
fn an_under_replicated_image_is_reported_in_its_project() {
    let report = report(|c| {
        for image in ["debian", "shop/a", "shop/b"] {
            c.leave_single_copy(image);
        }
    });
    let projects: Vec<_> = report.findings.iter().map(|finding| &finding.project).collect();
    assert_eq!(projects, ["", "shop"]);
    assert!(report.findings[1].cause.ends_with("images: shop/a, shop/b"));
}

#[test]
fn every_check_is_tested_and_documented() {
    let tested = FAULTS.iter().flat_map(|(expected, ..)| expected.split(' '));
    let mut tested: BTreeSet<_> = tested.filter_map(|finding| finding.split('@').next()).collect();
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
    let lost = report(|c| c.power_off(1));
    let isolated = report(|c| {
        c.power_off(1);
        c.node(0).address_missing = true;
    });
    assert_eq!(lost.nodes[1].state, NodeState::Down);
    assert_eq!(isolated.nodes[1].state, NodeState::Unknown);
}

#[test]
fn a_client_without_a_report_diagnoses_the_api_addresses() {
    // Any text after `|` is used as the `Hearth-Waiting-For` header.
    let response = |text: &str| Readiness {
        ready: text == "ok",
        waiting_for: text.split_once('|').map(|(_, header)| header.to_owned()),
        text: text.to_owned(),
    };
    let check = |results: &[Result<&str, &str>]| {
        let endpoint = |result: &Result<&str, &str>| EndpointFacts {
            url: "https://a".to_owned(),
            readiness: result.map(response).map_err(str::to_owned),
        };
        names(&diagnose_endpoints(
            &results.iter().map(endpoint).collect::<Vec<_>>(),
        ))
    };
    let no_quorum = Ok("not ready: aegis is not ready; Chainfire has no quorum");
    assert_eq!(check(&[Ok("ok")]), "");
    assert_eq!(check(&[Ok("reworded|aegis,quorum")]), "chainfire-no-quorum@");
    assert_eq!(check(&[Ok("aegis: no quorum|aegis")]), "process-not-ready@");
    assert_eq!(
        check(&[no_quorum, Err("refused")]),
        "chainfire-no-quorum@ api-unreachable@"
    );
    assert_eq!(check(&[no_quorum, Ok("ok")]), "process-not-ready@");
    assert_eq!(
        check(&[Err("invalid peer certificate: certificate expired: at")]),
        "certificate-expired@"
    );
    assert_eq!(
        check(&[Err("certificate not valid yet: at")]),
        "certificate-not-yet-valid@"
    );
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
    // The pairs are the start and end of a request, by the local clock and by the remote one.
    assert_eq!(clock_offset_ms((0, 90_000), (80_000, 81_000)), 0);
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
    assert!(advises_data_loss(|c| c.database().leaderless_regions = 1));
    assert!(!advises_data_loss(|c| {
        c.database().leaderless_regions = 1;
        c.database().down_stores.push("flaredb-1-b".into());
        c.node(1).sync_latencies.push(latency("flaredb-server", 2000));
    }));
    assert!(!advises_data_loss(|c| {
        // All members still run.
        c.each_node(|node| node.chainfire.as_mut().unwrap().quorum = false);
    }));
    assert!(advises_data_loss(|c| {
        c.stop(1, CHAINFIRE);
        c.stop(2, CHAINFIRE);
        c.each_node(|node| node.chainfire.as_mut().unwrap().quorum = false);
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

fn disk_of_web() -> VolumeFacts {
    VolumeFacts {
        id: "id".to_owned(),
        name: "shop/web".to_owned(),
        node: Some("b".to_owned()),
    }
}
