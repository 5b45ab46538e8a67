//! `hearth cluster init`: creates everything that must exist before the first process runs.
//!
//! Idempotent and resumable: existing files are kept, missing ones are created atomically, and conf/cluster.toml,
//! which marks a finished node, is written last.

use std::fs;
use std::net::{IpAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::SystemTime;

use anyhow::{Context, Result};
use hearth_disk::durable;
use hearth_node::{NodeSpec, RoleSet, SpecFile, pki};
use hearth_service::pki::{Authority, write_private};
use hearth_types::ErrorKind;
use rand::distr::{Alphanumeric, SampleString};

use super::layout::Layout;
use crate::cli::cluster::ClusterOptions;
use crate::failure::fail;

const DEFAULT_NAME: &str = "node01";
/// Gives about 256 bits of entropy.
const BOOTSTRAP_TOKEN_LENGTH: usize = 43;
/// Agents use the directory of shared volumes only while it contains this file.
const SHARED_MARKER_FILE: &str = ".hearth-shared";
const SHARED_MARKER_TEXT: &str =
    "Volumes of the class `shared` are kept here; every node sees this directory.\n";

/// Creates any missing files. Returns the node's layout, and whether the node is new.
pub(crate) fn run(data: &Path, options: &ClusterOptions) -> Result<(Layout, bool)> {
    let layout = resolve(data, options)?;
    let is_new = !Layout::exists(data);
    if is_new {
        if layout.spec.joined {
            return Err(fail(
                ErrorKind::FailedPrecondition,
                format!(
                    "the node spec in `{}` is that of a node that joins a cluster, and it has not joined yet",
                    data.display()
                ),
                "run `hearth join`",
            ));
        }
        super::missing_data::check_unused(&layout)?;
        if let Some(address) = layout.spec.address {
            check_own_address(address)?;
        }
        super::supervisor::check_ports_are_free(&layout)?;
        super::guest_network::check(&layout.spec)?;
    }
    complete_setup(&layout)?;
    Ok((layout, is_new))
}

/// Returns the layout of the existing node, or else of the node that the spec file or the options describe.
/// Writes nothing.
pub(crate) fn resolve(data: &Path, options: &ClusterOptions) -> Result<Layout> {
    let layout = if Layout::exists(data) {
        Layout::load(data)?
    } else if let Some(file) = SpecFile::read(&SpecFile::path(data))? {
        Layout::new(data, file.spec()?)?
    } else {
        return Ok(Layout::new(data, new_spec(options)?)?);
    };
    check_options(&layout, options)?;
    Ok(layout)
}

fn new_spec(options: &ClusterOptions) -> Result<NodeSpec> {
    let name = match &options.name {
        Some(name) => name.clone(),
        None => DEFAULT_NAME.parse()?,
    };
    let mut spec = NodeSpec::new(name);
    // Without an address or a choice of roles, one machine runs a whole three-node cluster.
    let simulates_cluster = options.address.is_none() && options.only.is_empty();
    spec.local_nodes = options.nodes.unwrap_or(if simulates_cluster { 3 } else { 1 });
    // Never use two members: the failure of either would lose the quorum.
    spec.local_members = if spec.local_nodes >= 3 { 3 } else { 1 };
    spec.domain = options.domain.clone().unwrap_or(spec.domain);
    spec.base_port = options.base_port;
    spec.networks.routed = options.guest_network.unwrap_or(spec.networks.routed);
    spec.networks.routed6 = options.guest_network6;
    spec.address = options.address;
    spec.public.name.clone_from(&options.public_name);
    if !options.only.is_empty() {
        spec.roles.clone_from(&options.only);
    }
    spec.validate()?;
    Ok(spec)
}

/// Fails if `address` does not belong to this machine, or is a loopback or unspecified address that others
/// cannot reach.
pub(crate) fn check_own_address(address: IpAddr) -> Result<()> {
    let is_reachable = !address.is_loopback() && !address.is_unspecified();
    // Only an address of this machine can be bound.
    if is_reachable && UdpSocket::bind((address, 0)).is_ok() {
        return Ok(());
    }
    Err(fail(
        ErrorKind::InvalidArgument,
        format!("{address} is not an address at which other machines can reach this one"),
        "`ip -brief address` lists this machine's addresses",
    ))
}

/// Checks that the options match the existing spec. Options can configure a new node, but cannot change an
/// existing one.
fn check_options(layout: &Layout, options: &ClusterOptions) -> Result<()> {
    fn text(value: Option<impl ToString>) -> Option<String> {
        value.map(|value| value.to_string())
    }
    let list = |sets: &[RoleSet]| {
        let names: std::collections::BTreeSet<_> = sets.iter().map(|set| set.as_str()).collect();
        (!names.is_empty()).then(|| Vec::from_iter(names).join(","))
    };
    let spec = &layout.spec;

    // Each row has a flag, the key with which `hearth config set` can change it (if any), the requested value
    // and the current value.
    let comparisons = [
        (
            "--name",
            None,
            text(options.name.as_ref()),
            text(Some(&spec.name)),
        ),
        ("--address", None, text(options.address), text(spec.address)),
        ("--nodes", None, text(options.nodes), text(Some(spec.local_nodes))),
        ("--domain", None, options.domain.clone(), text(Some(&spec.domain))),
        ("--base-port", None, text(options.base_port), text(spec.base_port)),
        (
            "--guest-network",
            Some("networks.routed"),
            text(options.guest_network),
            text(Some(spec.networks.routed)),
        ),
        (
            "--guest-network6",
            Some("networks.routed6"),
            text(options.guest_network6),
            text(spec.networks.routed6),
        ),
        ("--only", Some("roles"), list(&options.only), list(&spec.roles)),
        (
            "--public-name",
            Some("public.name"),
            options.public_name.clone(),
            spec.public.name.clone(),
        ),
    ];
    for (flag, key, requested, current) in comparisons {
        if requested == current {
            continue;
        }
        let Some(requested) = requested else { continue };
        let current = match current {
            Some(value) => format!("with {flag} {value}"),
            None => format!("without {flag}"),
        };
        let alternative = match key {
            Some(key) => format!("change it with `hearth config set {key} {requested}`"),
            None => "stop it with `hearth down` and create another with --data-dir".to_owned(),
        };
        return Err(fail(
            ErrorKind::FailedPrecondition,
            format!("the cluster in `{}` was created {current}", layout.data.display()),
            format!("omit {flag} to use it, or {alternative}"),
        ));
    }
    Ok(())
}

/// Creates the missing directories and certificates, and brings the configuration files up to date.
pub(crate) fn complete_setup(layout: &Layout) -> Result<()> {
    layout.check_config_versions()?;
    super::missing_data::check_keys(layout)?;
    create_directories(layout)?;
    // A joined node gets its certificates from the cluster.
    if !layout.spec.joined {
        create_secrets(layout)?;
    }
    Ok(layout.sync()?)
}

pub(crate) fn create_directories(layout: &Layout) -> Result<()> {
    // These directories hold keys, password hashes and guest disks, so they are made private. An existing
    // data directory keeps its mode, because it may hold other files too.
    let is_new = !layout.data.exists();
    let data_dir_itself = "";
    for name in [data_dir_itself, "conf", "pki", "log", "run", "shared"] {
        let path = layout.data.join(name);
        durable::create_dir_all(&path, durable::DEFAULT_DIR_MODE)
            .with_context(|| format!("cannot create the directory `{}`", path.display()))?;
    }
    let private = || fs::Permissions::from_mode(0o700);
    if is_new {
        fs::set_permissions(&layout.data, private())?;
    }
    fs::set_permissions(layout.data.join("pki"), private())?;
    // With several machines, the directory is shared only if the operator mounts it on all of them, so the
    // marker is not created automatically. Nor is it in a drill (a trial restore beside the live cluster).
    let marker = layout.shared_dir().join(SHARED_MARKER_FILE);
    if layout.spec.address.is_none() && !marker.exists() && !pki::is_drill(layout) {
        durable::write(&marker, SHARED_MARKER_TEXT.as_bytes(), 0o666)
            .with_context(|| format!("cannot write `{}`", marker.display()))?;
    }
    Ok(())
}

/// Creates the CA, certificates, seal keys and bootstrap token of the cluster's first node, unless they
/// exist.
fn create_secrets(layout: &Layout) -> Result<()> {
    let cert = layout.pki("ca.crt");
    let key = layout.pki("ca.key");
    if !cert.exists() {
        // Write the certificate after the key. If a crash leaves no certificate, nothing has been signed yet,
        // so the next run can safely replace the key.
        let authority = Authority::create(&layout.spec.domain, SystemTime::now())?;
        write_private(&key, authority.key_pem().as_bytes())?;
        write_private(&cert, authority.cert_pem().as_bytes())?;
        fs::set_permissions(&cert, fs::Permissions::from_mode(0o644))?;
    }
    for process in layout.processes() {
        pki::ensure_process(layout, &process)?;
    }
    pki::ensure_operator(layout)?;
    write_secret_if_missing(&layout.pki("seal.key"), &rand::random::<[u8; 32]>())?;
    write_secret_if_missing(&layout.pki("dns-seal.key"), &rand::random::<[u8; 32]>())?;
    let token = Alphanumeric.sample_string(&mut rand::rng(), BOOTSTRAP_TOKEN_LENGTH);
    write_secret_if_missing(&layout.pki("bootstrap.token"), token.as_bytes())
}

/// Writes a private file unless it exists.
pub(crate) fn write_secret_if_missing(path: &Path, contents: &[u8]) -> Result<()> {
    if path.exists() {
        return Ok(());
    }
    Ok(write_private(path, contents)?)
}

#[cfg(test)]
mod tests {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixListener};

    use hearth_service::tls::Identity;

    use super::*;
    use crate::processes::port_holder;

    fn snapshot_files(data: &Path) -> Vec<(String, Vec<u8>)> {
        let mut files = vec![];
        for subdir in ["pki", "conf"] {
            for entry in fs::read_dir(data.join(subdir))
                .unwrap()
                .flatten()
                .filter(|entry| entry.path().is_file())
            {
                let name = entry.file_name().to_string_lossy().into_owned();
                files.push((name, fs::read(entry.path()).unwrap()));
            }
        }
        files.sort();
        files
    }

    fn options() -> ClusterOptions {
        ClusterOptions {
            nodes: Some(3),
            base_port: Some(reserve_port_range()),
            ..ClusterOptions::default()
        }
    }

    /// Reserves 50 ports for the calling test and returns the first. Tests cannot share ports, because
    /// checking a port binds it briefly. An abstract socket holds the reservation until the process exits.
    /// The range is below the ports of test servers and outgoing connections.
    fn reserve_port_range() -> u16 {
        let reserve = |base: u16| {
            let name = SocketAddr::from_abstract_name(format!("hearth-test-ports-{base}")).unwrap();
            UnixListener::bind_addr(&name).map(std::mem::forget).is_ok()
        };
        (12_000..20_000)
            .step_by(50)
            .find(|base| reserve(*base) && (*base..base + 50).all(|port| port_holder(port).is_none()))
            .unwrap()
    }

    #[test]
    fn init_is_idempotent_and_completes_an_interrupted_run() {
        let dir = tempfile::tempdir().unwrap();
        let options = options();
        let (_, is_new) = run(dir.path(), &options).unwrap();
        assert!(is_new);
        let first = snapshot_files(dir.path());
        let (_, is_new) = run(dir.path(), &options).unwrap();
        assert!(!is_new);
        assert_eq!(snapshot_files(dir.path()), first);

        // Simulate an interrupted run: remove the completion marker and some other files.
        for lost in ["conf/cluster.toml", "conf/aegis.toml", "pki/plasmavmc.crt"] {
            fs::remove_file(dir.path().join(lost)).unwrap();
        }
        run(dir.path(), &options).unwrap();
        let names = |state: &[(String, Vec<u8>)]| state.iter().map(|(n, _)| n.clone()).collect::<Vec<_>>();
        let second = snapshot_files(dir.path());
        assert_eq!(names(&second), names(&first));
        let changed: Vec<_> = first
            .iter()
            .zip(&second)
            .filter(|(a, b)| a != b)
            .map(|((name, _), _)| name)
            .collect();
        assert_eq!(changed, ["plasmavmc.crt", "plasmavmc.key"]);
    }

    #[test]
    fn keys_are_private_and_certificates_carry_their_identity() {
        let dir = tempfile::tempdir().unwrap();
        let (layout, _) = run(dir.path(), &options()).unwrap();
        for process in layout.processes() {
            let files = layout.tls(&process.name);
            let mode = fs::metadata(&files.key).unwrap().permissions().mode();
            assert_eq!(mode & 0o077, 0, "{}", files.key.display());
            assert_eq!(
                Identity::load(&files).unwrap().local_identity().path,
                process.identity
            );
        }
        assert_eq!(fs::read(layout.pki("seal.key")).unwrap().len(), 32);
    }

    #[test]
    fn conflicting_options_for_an_existing_cluster_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        run(dir.path(), &options()).unwrap();
        let error = run(
            dir.path(),
            &ClusterOptions {
                nodes: Some(1),
                ..ClusterOptions::default()
            },
        )
        .unwrap_err();
        assert!(
            error.to_string().contains("was created with --nodes 3"),
            "{error}"
        );
        run(dir.path(), &ClusterOptions::default()).unwrap();
    }

    #[test]
    fn a_port_in_use_is_reported_and_nothing_is_created() {
        let dir = tempfile::tempdir().unwrap();
        let options = options();
        let aegis_offset = 10;
        let port = options.base_port.unwrap() + aegis_offset;
        let _listener = std::net::TcpListener::bind(("127.0.0.1", port)).unwrap();
        let error = run(&dir.path().join("data"), &options).unwrap_err().to_string();
        assert!(error.contains(&port.to_string()), "{error}");
        assert!(error.contains("aegis"), "{error}");
        assert!(error.contains("pid"), "{error}");
        assert!(!dir.path().join("data").exists());
    }

    #[test]
    fn a_new_nodes_keys_and_configuration_survive_a_power_cut() {
        let Some(scenario) = test_env::power_cut::begin() else {
            return;
        };
        run(&scenario.dir().join("data"), &options()).unwrap();
        scenario.acknowledge("create");
    }

    #[test]
    fn only_a_single_machine_outside_a_drill_marks_its_volumes_as_shared() {
        let is_marked = |address: Option<IpAddr>, incarnation: &str| {
            let dir = tempfile::tempdir().unwrap();
            let mut spec = NodeSpec::new(DEFAULT_NAME.parse().unwrap());
            spec.address = address;
            let layout = Layout::new(dir.path(), spec).unwrap();
            fs::create_dir(dir.path().join("pki")).unwrap();
            fs::write(layout.pki("incarnation"), incarnation).unwrap();
            create_directories(&layout).unwrap();
            layout.shared_dir().join(SHARED_MARKER_FILE).exists()
        };
        assert!(is_marked(None, ""));
        assert!(!is_marked(None, "drill-0000000000000001"));
        assert!(!is_marked(Some([192, 0, 2, 1].into()), ""));
    }

    #[test]
    fn a_new_node_is_private_and_its_lost_key_is_not_created_again() {
        let dir = tempfile::tempdir().unwrap();
        let spec = NodeSpec::new(DEFAULT_NAME.parse().unwrap());
        let layout = Layout::new(&dir.path().join("data"), spec).unwrap();
        complete_setup(&layout).unwrap();
        for private in [layout.data.clone(), layout.data.join("pki")] {
            assert_eq!(fs::metadata(private).unwrap().permissions().mode() & 0o077, 0);
        }
        fs::remove_file(layout.pki("seal.key")).unwrap();
        assert!(complete_setup(&layout).is_err());
        assert!(!layout.pki("seal.key").exists());
    }
}
