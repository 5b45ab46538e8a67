//! Tests how the DNS commands handle typical user input: Unicode names, TTLs with units, pasted URLs, and
//! files with a BOM or in UTF-16.

use anyhow::{Result, ensure};
use hearth_tests::{Platform, exit_code};

pub(super) fn check_input_is_converted_or_refused(platform: &Platform) -> Result<()> {
    // Accepted input, with a part of the output. A leading newline anchors that part to the start of a line.
    for (command, expected) in [
        ("zone create bücher.test", "xn--bcher-kva.test."),
        (
            "record add bücher.test tür CNAME bücher.example.",
            "xn--bcher-kva.example.",
        ),
        (
            "record list bücher.test tür.bücher.test",
            "xn--tr-xka.xn--bcher-kva.test.",
        ),
        ("record add bücher.test a A 192.0.2.1 --ttl 1h30m", "5400"),
        ("record set bücher.test @ NS ns.example.net", "ns.example.net."),
        ("zone create 198.51.100.0/24", "100.51.198.in-addr.arpa."),
        (
            "record add 198.51.100.0/24 198.51.100.5 PTR a.test",
            "\n5.100.51.198.in-addr.arpa.",
        ),
        ("zone create 0/26.2.0.192.in-addr.arpa", "\n0/26.2.0.192"),
        (
            "record add 0/26.2.0.192.in-addr.arpa 192.0.2.5 PTR a.test",
            "\n5.0/26.2.0.192",
        ),
        // Times are shown in UTC.
        ("history bücher.test", " ago "),
    ] {
        platform
            .hearth("dns")
            .words(command)
            .ok()?
            .expect_text(&[expected])?;
    }

    // Refused input, with a part of the error message.
    for (command, reason) in [
        ("record add bücher.test b CNAME https://host/x", "URL"),
        ("record add bücher.test b NS 192.0.2.25", "IP address"),
        ("record add bücher.test https://b A 192.0.2.1", "URL"),
        (
            "record add 198.51.100.0/24 192.0.2.5 PTR a.test",
            "not in the zone",
        ),
        ("record delete bücher.test @ NS", "last NS"),
        ("zone create 198.51.100.0/26", "no reverse zone"),
        ("zone create a.test --nameservers 192.0.2.1", "IP address"),
        ("zone create https://a.test --primaries 127.0.0.1:1", "URL"),
    ] {
        platform
            .hearth("dns")
            .words(command)
            .expect_failure()?
            .expect_text(&[reason])?;
    }

    // The zone name becomes a segment of the request's URL. If the root zone `.` were normalized away there,
    // the request would reach another route, whose error names the HTTP method.
    let root = platform
        .hearth("dns record add . a A 192.0.2.1")
        .expect_failure()?;
    ensure!(!root.stderr.contains("POST"), "{root}");

    // The exit code is right even if the error cannot be printed.
    let (reader, writer) = std::io::pipe()?;
    drop(reader);
    let status = platform
        .hearth("dns zone show none.test")
        .into_command()
        .stderr(writer)
        .status()?;
    ensure!(
        status.code() == Some(exit_code::NOT_FOUND),
        "with a closed pipe: {status}"
    );

    // A secret may come from a Windows file, which has a BOM and CRLF, and may be in UTF-16.
    let secret = "MDEyMzQ1Njc4OWFiY2RlZg==";
    let file_contents = format!("\u{feff}{secret}\r\n");
    let utf16 = Vec::from_iter(file_contents.encode_utf16().flat_map(u16::to_le_bytes));
    for (name, bytes) in [("bom", file_contents.into_bytes()), ("utf16", utf16)] {
        platform
            .hearth("dns key create --secret-stdin")
            .arg(name)
            .stdin(bytes)
            .ok()?
            .expect_text(&[secret])?;
    }
    Ok(())
}
