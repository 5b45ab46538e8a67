//! Texts of the configuration files. Every service's file is its own format, so they are written as
//! text here and checked by the service (`hearthd ROLE --check-config`), never shared as a type.

use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::layout::{Layout, Part, member_of};

/// Memory of the machine that guests never get, in MiB.
const RESERVE_MIB: u64 = 1536;

/// The file of one part.
pub(crate) fn of_part(layout: &Layout, part: &Part) -> String {
    let mut text = frame(layout, part);
    if !matches!(part.role, "chainfire" | "flaredb-server" | "metrics") {
        let endpoints = quoted(&layout.chainfire_endpoints());
        let _ = write!(text, "\n[chainfire_client]\nendpoints = {endpoints}\n");
    }
    text.push('\n');
    text.push_str(&match part.role {
        "chainfire" => chainfire(layout, part),
        "aegis" => aegis(layout),
        "flashdns" => flashdns(layout),
        "kindling" => kindling(layout),
        "plasmavmc" => plasmavmc(layout),
        "flaredb-pd" => flaredb_pd(layout, part),
        "flaredb-server" => flaredb_server(layout, part),
        "flaredb-gateway" => flaredb_gateway(layout),
        "metrics" => metrics(layout),
        "guard" => guard(layout, part),
        _ => agent(layout, part),
    });
    text
}

/// The two tables that every file begins with.
fn frame(layout: &Layout, part: &Part) -> String {
    // Aegis renews its own certificate at itself.
    let renew = if part.name == "aegis" {
        String::new()
    } else {
        format!("renew_certificate_at = \"{}\"\n", layout.aegis_url())
    };
    // Where other machines reach it.
    let outside = match &layout.choices.machine {
        Some(machine) if part.identity.starts_with("service/") && part.role != "metrics" => {
            format!("address = \"{}\"\n", machine.address)
        }
        _ => String::new(),
    };
    let name = name_of(layout, part);
    format!(
        "[service]\nname = \"{name}\"\ndata_dir = \"{data}\"\nlog_level = \"info\"\nshutdown_grace_s = 10\n{renew}{outside}\n{tls}",
        data = layout.state(&part.name).display(),
        tls = tls(layout, &part.certificate),
    )
}

/// A process's name in the cluster: replicas on several machines are told apart by it.
fn name_of(layout: &Layout, part: &Part) -> String {
    match &layout.choices.machine {
        Some(machine) if !part.name.ends_with(machine.node.as_str()) => {
            format!("{}-{}", part.name, machine.node)
        }
        _ => part.name.clone(),
    }
}

fn tls(layout: &Layout, certificate: &str) -> String {
    format!(
        "[tls]\nca = \"{}\"\ncert = \"{}\"\nkey = \"{}\"\n",
        layout.pki("ca.crt").display(),
        layout.pki(&format!("{certificate}.crt")).display(),
        layout.pki(&format!("{certificate}.key")).display(),
    )
}

fn quoted(items: &[String]) -> String {
    let items: Vec<String> = items.iter().map(|i| format!("\"{i}\"")).collect();
    format!("[{}]", items.join(", "))
}

fn chainfire(layout: &Layout, part: &Part) -> String {
    let (client, peer) = match part.ports.as_slice() {
        [client, peer, ..] => (*client, *peer),
        _ => layout.member_ports(1),
    };
    let mut text = format!(
        "[chainfire]\nmember = \"{}\"\ncluster = \"hearth\"\nlisten_client = \"127.0.0.1:{client}\"\n\
         listen_peer = \"127.0.0.1:{peer}\"\n\
         # Plain text from this machine: the cluster's owner reads all keys, other users none of Hearth's.\n\
         plaintext_loopback = true\n",
        part.name
    );
    if layout.joined() {
        text.push_str("initial_cluster_state = \"existing\"\n");
    }
    for (name, address, (client, peer)) in members(layout) {
        let _ = write!(
            text,
            "\n[[chainfire.members]]\nname = \"{name}\"\nclient = \"{}\"\npeer = \"{}\"\n",
            SocketAddr::new(address, client),
            SocketAddr::new(address, peer),
        );
    }
    text
}

/// Name, address and ports of the store's members that this machine's files name.
fn members(layout: &Layout) -> Vec<(String, IpAddr, (u16, u16))> {
    let Some(machine) = &layout.choices.machine else {
        let local = IpAddr::V4(Ipv4Addr::LOCALHOST);
        return (1..=layout.choices.members)
            .map(|member| (layout.member_name(member), local, layout.member_ports(member)))
            .collect();
    };
    let ports = layout.member_ports(1);
    let others = machine.others.iter().map(|other| (&other.node, other.address));
    std::iter::once((&machine.node, machine.address))
        .chain(others)
        .map(|(node, address)| (member_of(node), address, ports))
        .collect()
}

fn aegis(layout: &Layout) -> String {
    format!(
        "[aegis]\nlisten = \"127.0.0.1:{}\"\npublic_url = \"{}\"\ndomain = \"{}\"\nca_key = \"{}\"\n\
         bootstrap_token_file = \"{}\"\nseal_key_file = \"{}\"\naudit_pd = {}\n",
        layout.aegis_port(),
        layout.issuer(),
        layout.choices.domain,
        layout.pki("ca.key").display(),
        layout.pki("bootstrap.token").display(),
        layout.pki("seal.key").display(),
        quoted(&layout.placement_drivers()),
    )
}

fn flashdns(layout: &Layout) -> String {
    let mut listen = vec![format!("127.0.0.1:{}", layout.dns_port())];
    if let Some(machine) = &layout.choices.machine {
        listen.push(SocketAddr::new(machine.address, layout.dns_port()).to_string());
    }
    format!(
        "[flashdns]\nlisten_dns = {}\nlisten_api = \"127.0.0.1:{}\"\ndomain = \"{}\"\n\
         reverse_networks = [\"10.77.0.0/16\", \"127.77.0.0/16\"]\naegis_url = \"{}\"\n\
         seal_key_file = \"{}\"\n\n\
         # Guests ask their node about all names; those that are not kept here are asked of this machine's own resolvers.\n\
         [flashdns.forward]\nnetworks = [\"127.0.0.0/8\"]\n",
        quoted(&listen),
        layout.dns_api_port(),
        layout.choices.domain,
        layout.issuer(),
        layout.pki("dns-seal.key").display(),
    )
}

fn kindling(layout: &Layout) -> String {
    let node = layout
        .choices
        .machine
        .as_ref()
        .map(|machine| machine.node.as_str());
    format!(
        "[kindling]\nnode = \"{}\"\nlisten = \"127.0.0.1:{}\"\ndomain = \"{}\"\naegis_url = \"{}\"\n\
         sign_at = \"{}\"\nseal_key_file = \"{}\"\ndns_seal_key_file = \"{}\"\n",
        node.unwrap_or_default(),
        layout.kindling_port(),
        layout.choices.domain,
        layout.issuer(),
        layout.aegis_url(),
        layout.pki("seal.key").display(),
        layout.pki("dns-seal.key").display(),
    )
}

fn plasmavmc(layout: &Layout) -> String {
    format!(
        "[plasmavmc]\nlisten = \"127.0.0.1:{}\"\ndomain = \"{}\"\nrouted_network = \"10.77.0.0/16\"\n\
         user_network = \"127.77.0.0/16\"\naegis_url = \"{}\"\n",
        layout.plasmavmc_port(),
        layout.choices.domain,
        layout.issuer(),
    )
}

fn flaredb_pd(layout: &Layout, part: &Part) -> String {
    // A machine begins with its own store; with the third machine everything is there three times.
    let (replicas, first) = match &layout.choices.machine {
        Some(_) => (3, "first_stores = 1\n"),
        None => (layout.stores(), ""),
    };
    format!(
        "[flaredb_pd]\nname = \"{}\"\nlisten = \"127.0.0.1:{}\"\nreplicas = {replicas}\n{first}\
         # TiKV's tools may use the keyspace DEFAULT without a certificate from this machine.\n\
         plaintext_loopback = true\n",
        name_of(layout, part),
        layout.pd_port(),
    )
}

fn flaredb_server(layout: &Layout, part: &Part) -> String {
    format!(
        "[flaredb]\nstore = \"{}\"\nlisten = \"127.0.0.1:{}\"\npd = {}\n\
         # TiKV's tools may use the keyspace DEFAULT without a certificate from this machine.\n\
         plaintext_loopback = true\n",
        name_of(layout, part),
        part.ports
            .first()
            .copied()
            .unwrap_or_else(|| layout.store_port(1)),
        quoted(&layout.placement_drivers()),
    )
}

fn flaredb_gateway(layout: &Layout) -> String {
    format!(
        "[flaredb_gateway]\nlisten = \"127.0.0.1:{}\"\npd = {}\naegis_url = \"{}\"\ndomain = \"{}\"\n",
        layout.gateway_port(),
        quoted(&layout.placement_drivers()),
        layout.issuer(),
        layout.choices.domain,
    )
}

fn metrics(layout: &Layout) -> String {
    let mut text = format!(
        "[metrics]\nlisten = \"127.0.0.1:{}\"\npd = {}\n",
        layout.metrics_port(),
        quoted(&layout.placement_drivers()),
    );
    for part in layout.parts().iter().filter(|part| part.role != "metrics") {
        if let Some(port) = part.ports.first() {
            let process = name_of(layout, part);
            let _ = write!(
                text,
                "\n[[metrics.scrape]]\nprocess = \"{process}\"\naddress = \"127.0.0.1:{port}\"\n"
            );
        }
    }
    text
}

fn agent(layout: &Layout, part: &Part) -> String {
    // Several nodes on one machine share its memory; CPUs are shared by time anyway.
    let memory = match layout.choices.nodes {
        0 | 1 => 0,
        nodes => machine_mib().saturating_sub(RESERVE_MIB).max(512) / u64::from(nodes),
    };
    let mut text = format!(
        "[agent]\nnode = \"{}\"\nhubs = {}\nnetwork = \"auto\"\naccelerator = \"auto\"\n\
         resolver = \"127.0.0.1:{}\"\nvcpus = 0\nmemory_mib = {memory}\n\
         # Whether KVM really runs kernels is tried once per boot of the machine, for all its nodes.\n\
         probe_image = \"{}\"\nverdict_dir = \"{}\"\n\
         # Guests that may be restarted elsewhere start here only while the node's guard holds its lease.\n\
         guard_dir = \"{}\"\n\
         # Volumes of the class `shared`: one directory for all nodes, which bears the mark `.hearth-shared`.\n\
         shared_dir = \"{}\"\n",
        part.identity.trim_start_matches("node/"),
        quoted(&layout.everywhere(layout.plasmavmc_port())),
        layout.dns_port(),
        layout.probe_image().display(),
        layout.data.join("accelerator").display(),
        layout
            .node_state("guard", part.identity.trim_start_matches("node/"))
            .display(),
        layout.shared().display(),
    );
    if let Some(machine) = &layout.choices.machine {
        let _ = write!(
            text,
            "# Guests of all machines reach each other over this link.\n[agent.lan]\naddress = \"{}\"\n\
             guests = \"10.77.0.0\"\nguests_prefix = 16\n",
            machine.address
        );
    }
    text
}

fn guard(layout: &Layout, part: &Part) -> String {
    let node = part.identity.trim_start_matches("node/");
    format!(
        "[guard]\nnode = \"{node}\"\nagent_data_dir = \"{}\"\n",
        layout.node_state("agent", node).display(),
    )
}

/// Memory of this machine; 4 GiB when the system does not say.
pub(crate) fn machine_mib() -> u64 {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let line = text.lines().find(|l| l.starts_with("MemTotal:"));
    let kib = line
        .and_then(|l| l.split_whitespace().nth(1))
        .and_then(|n| n.parse::<u64>().ok());
    kib.map_or(4096, |kib| kib >> 10)
}

/// What the supervisor starts.
pub(crate) fn processes(layout: &Layout) -> String {
    let mut text = tls(layout, &layout.operator());
    for part in layout.parts() {
        text.push_str(&process(layout, &part));
    }
    text
}

/// The name of one of its entries, as it is written there.
pub(crate) fn process_name(part: &Part) -> String {
    format!("\nname = \"{}\"\n", part.name)
}

/// One entry of it.
pub(crate) fn process(layout: &Layout, part: &Part) -> String {
    format!(
        "\n[[process]]\nname = \"{}\"\nargs = [\"{}\", \"--config\", \"{}\", \"--own-session\"]\nstage = {}\nready = \"{}\"\n",
        part.name,
        part.role,
        layout.conf(&part.name).display(),
        part.stage,
        layout.ready_target(part),
    )
}
