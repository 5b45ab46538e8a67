//! Imports container images whose layers GNU tar has written, and kernel images.

use plasmavmc_image::{Kind, kernel};

use crate::support::Fixture;

/// A shell function that packs the layers in its arguments into `out`, as `docker save` does.
const SAVE: &str = r#"
save() {
  ids=$(for layer; do printf '"sha256:%s",' $(zcat -f $layer | sha256sum | cut -c1-64); done)
  names=$(printf '"%s",' "$@")
  echo '{"os":"linux","architecture":"'${ARCH:-amd64}'","config":{"Cmd":["run"],"Env":null},"rootfs":{"diff_ids":['${ids%,}']}}' >config.json
  echo '[{"Config":"config.json","RepoTags":["app:1"],"Layers":['${names%,}']}]' >manifest.json
  tar -cf out manifest.json config.json "$@"
}
layer() { name=$1; shift; tar --format=pax --numeric-owner --owner=0 --group=0 --mode=u=rwX,go=rX -C $name -cf $name.tar "$@"; }
rm -rf a b; mkdir a b
"#;

/// Returns the mode, owner and path of each file below the root.
fn import_and_list(fixture: &Fixture, script: &str) -> Vec<String> {
    let prepared = fixture.import(&format!("{SAVE}{script}")).unwrap();
    let Kind::Container(config) = &prepared.kind else {
        panic!("{prepared:?}");
    };
    assert_eq!(
        (config.command.join(" "), config.reference.as_str()),
        ("run".to_owned(), "app:1")
    );
    fixture.sh(&format!(
        "cp {} image; unsquashfs -lln -d '' image | tail -n +2 | sed -E 's/ +[0-9]+ [0-9-]{{10}} [0-9:]{{5}}//' >list",
        prepared.path.display()
    ));
    let list = std::fs::read_to_string(fixture.path("list")).unwrap();
    list.lines().map(str::to_owned).collect()
}

#[test]
fn layers_merge_by_the_rules_for_whiteouts_and_links() {
    let fixture = Fixture::new();
    let script = "
        mkdir -p a/gone a/opaque a/usr/lib a/replaced b/opaque b/lib
        touch a/gone/1 a/opaque/1 a/kept a/replaced/1 b/.wh.gone b/opaque/.wh..wh..opq b/opaque/2 b/lib/3 b/replaced
        echo data >a/kept; ln a/kept a/twin; ln -s /usr/lib a/lib; ln -s ../kept a/usr/up
        layer a .
        layer b .wh.gone opaque/2 opaque/.wh..wh..opq lib/3 replaced
        touch b/owned; tar -C b -rf b.tar --owner=a:3000000 --group=b:7 --mode=4750 owned
        gzip -f b.tar; save a.tar b.tar.gz";
    let expected = [
        "-rw-r--r-- 0/0 /kept",
        "lrwxrwxrwx 0/0 /lib -> /usr/lib",
        "drwxr-xr-x 0/0 /opaque",
        "-rw-r--r-- 0/0 /opaque/2",
        "-rwsr-x--- 3000000/7 /owned",
        "-rw-r--r-- 0/0 /replaced",
        "-rw-r--r-- 0/0 /twin",
        "drwxr-xr-x 0/0 /usr",
        "drwxr-xr-x 0/0 /usr/lib",
        "-rw-r--r-- 0/0 /usr/lib/3",
        "lrwxrwxrwx 0/0 /usr/up -> ../kept",
    ];
    assert_eq!(import_and_list(&fixture, script), expected);
    fixture.sh("unsquashfs -q -d root image kept twin; [ root/kept -ef root/twin ]; grep -qx data root/twin");
}

#[test]
fn the_result_does_not_depend_on_the_time_of_the_import() {
    let fixture = Fixture::new();
    import_and_list(&fixture, "touch -d @1000000000 a/file; layer a file; save a.tar");
    // The first line is the root directory.
    fixture.sh("TZ=UTC unsquashfs -lln image >list; grep -q '2001.*file' list; ! head -n 1 list | grep $(date -u +%Y-)");
}

#[test]
fn an_attribute_with_a_line_break_is_kept() {
    let fixture = Fixture::new();
    let script = "touch a/file; layer a --pax-option='SCHILY.xattr.user.note:=x\ny' file; save a.tar";
    import_and_list(&fixture, script);
    fixture.sh("unsquashfs -q -d root image; tar --xattrs -C root -cf - file | grep -aA1 'user.note=x$' | grep -qx y");
}

#[test]
fn a_link_leads_nowhere_outside_the_image() {
    let fixture = Fixture::new();
    let script = "ln -s ../../../../../../..$PWD a/link; mkdir b/link; touch b/link/escaped; layer a link; layer b link/escaped; save a.tar b.tar";
    let inside = format!("-rw-r--r-- 0/0 {}", fixture.path("escaped").display());
    assert!(import_and_list(&fixture, script).contains(&inside));
    assert!(!fixture.path("escaped").exists());
}

#[test]
fn damaged_and_oversized_images_are_rejected() {
    let fixture = Fixture::new();
    for (script, expected) in [
        (
            "layer a -P --transform=s,^,../, file; save a.tar",
            "has `..` in its path",
        ),
        (
            "layer a file; save a.tar; sed -i s/data/DATA/ out",
            "layer 1 has the digest",
        ),
        ("layer a file; truncate -s 1540 a.tar; save a.tar", "layer 1"),
        (
            "layer a file; save a.tar; tar --delete -f out a.tar",
            "`a.tar` is missing",
        ),
        ("layer a file; ARCH=arm64 save a.tar", "linux/arm64"),
        (
            "ln -s loop a/loop; layer a --transform=s,file,loop/file, loop file; save a.tar",
            "loop of symbolic links",
        ),
        (
            "truncate -s 40M a/file; layer a file; gzip -f a.tar; save a.tar.gz",
            "the limit of this server",
        ),
    ] {
        fixture.assert_rejected(&format!("{SAVE}echo data >a/file; {script}"), expected);
    }
}

/// Writes the file `kernel`, which has only the header of an x86-64 ELF file.
const ELF: &str = r"printf '\177ELF..............\076\0' >kernel";

#[test]
fn kernel_arguments_are_the_same_however_they_were_saved() {
    let fixture = Fixture::new();
    for text in [r"quiet a=1", r"\357\273\277quiet\r\na=1\r\n", r" quiet\ta=1\n\n"] {
        let prepared = fixture.import(&format!(
            "{ELF}; printf '{text}' >cmdline; tar -czf out kernel cmdline"
        ));
        let boot_args = "quiet a=1".to_owned();
        assert_eq!(prepared.unwrap().kind, Kind::Kernel { boot_args });
    }
    fixture.assert_rejected(
        "printf 'a\\033b' >cmdline; tar -cf out kernel cmdline",
        "printable ASCII",
    );
    fixture.assert_rejected("echo text >kernel; tar -cf out kernel", "not a Linux kernel");
}

#[test]
fn a_bzimage_is_unpacked() {
    let fixture = Fixture::new();
    for packer in ["gzip", "xz", "zstd"] {
        // The build of a kernel appends the unpacked size.
        fixture.sh(&format!(
            "{ELF}; ({packer} <kernel; printf 1234) >payload; head -c 1024 /dev/zero | cat - payload >bzimage"
        ));
        let length = u32::try_from(fixture.path("payload").metadata().unwrap().len()).unwrap();
        fixture.patch("bzimage", 0x1f1, &[1]);
        fixture.patch("bzimage", 0x202, b"HdrS");
        fixture.patch("bzimage", 0x24c, &length.to_le_bytes());
        let bzimage = fixture.path("bzimage");
        assert_eq!(
            kernel::unpack_bzimage(&bzimage).unwrap(),
            std::fs::read(fixture.path("kernel")).unwrap(),
            "{packer}"
        );
        fixture.sh("truncate -s -8 bzimage");
        assert!(kernel::unpack_bzimage(&bzimage).is_err());
    }
}
