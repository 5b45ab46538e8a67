//! A store or key that a node once had is reported as missing, and never created anew.

use std::fs;
use std::path::Path;

use hearth_node::Layout;

fn node(dir: &Path) -> Layout {
    let mut spec = crate::load(&crate::unpack(crate::SINGLE)).spec;
    spec.local_nodes = 1;
    spec.local_members = 1;
    let layout = Layout::new(dir, spec).unwrap();
    layout.sync().unwrap();
    layout
}

fn write(path: &Path) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, "data").unwrap();
}

#[test]
fn each_part_of_a_recorded_store_is_missed_until_its_loss_is_accepted() {
    for (name, files) in [
        ("chainfire-1", &["raft/file", "state/file"][..]),
        ("flaredb-1", &["raft/file", "state/file", "store"]),
        ("plasmavmc", &["images/file"]),
    ] {
        let data = tempfile::tempdir().unwrap();
        let layout = node(data.path());
        let process = layout.process(name).unwrap();
        let dir = layout.state(name);
        let create = || files.iter().for_each(|file| write(&dir.join(file)));
        layout.record_stores().unwrap();
        assert_eq!(layout.missing_store(&process), None, "{name} is new");

        create();
        layout.record_stores().unwrap();
        layout.accept_loss(&process).unwrap();
        assert!(
            dir.join(files[0]).exists(),
            "nothing is lost, so nothing is moved"
        );
        for file in files {
            assert_eq!(layout.missing_store(&process), None);
            fs::remove_file(dir.join(file)).unwrap();
            assert!(layout.missing_store(&process).is_some(), "{name} without {file}");
            create();
        }

        // The mount point of a file system that is not mounted, or a new one.
        fs::remove_dir_all(&dir).unwrap();
        fs::create_dir_all(dir.join("lost+found")).unwrap();
        assert_eq!(layout.missing_stores().len(), 1);
        layout.accept_loss(&process).unwrap();
        assert_eq!(layout.missing_stores(), []);
    }
}

#[test]
fn the_remains_of_an_unrecorded_store_are_noticed_and_kept() {
    for (name, file) in [
        ("chainfire-1", "raft/1.raftlog"),
        ("chainfire-1", "state/file"),
        ("chainfire-1", "reserve"),
        ("flaredb-1", "raft/1.raftlog"),
        ("flaredb-1", "rules"),
    ] {
        let data = tempfile::tempdir().unwrap();
        let layout = node(data.path());
        let process = layout.process(name).unwrap();
        write(&layout.state(name).join(file));
        assert!(
            layout.missing_store(&process).is_some(),
            "{name} with only {file}"
        );
        layout.accept_loss(&process).unwrap();
        assert_eq!(layout.missing_store(&process), None);
        let kept = fs::read_dir(layout.state(name)).unwrap().next().unwrap().unwrap();
        assert!(kept.path().join(file).exists());
    }
}

#[test]
fn each_key_is_missed() {
    let data = tempfile::tempdir().unwrap();
    let layout = node(data.path());
    let keys = ["ca.crt", "seal.key", "dns-seal.key"];
    for key in keys {
        keys.iter().for_each(|key| write(&layout.pki(key)));
        assert_eq!(layout.missing_keys(), None);
        fs::remove_file(layout.pki(key)).unwrap();
        assert!(layout.missing_keys().unwrap().cause.ends_with(key));
    }
}
