//! Tests `hearth inventory` as an Ansible inventory script.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Result, ensure};
use hearth_tests::{Cmd, Platform, program};
use serde_json::json;

const WEB_HOST: &str = "web.shop.hearth.internal";

/// Expects the project `shop` as Terraform has left it, with the VMs `web` and `standby`.
pub(super) fn check_inventory(platform: &Platform) -> Result<()> {
    let host_vars = platform.json(&format!("inventory --project shop --host {WEB_HOST}"))?;
    ensure!(host_vars["hearth_name"] == "web", "{host_vars}");

    let has_ansible = Cmd::new("sh")
        .arg("-c")
        .arg("command -v ansible-inventory")
        .ok()
        .is_ok();
    if !has_ansible {
        test_env::skip("`ansible-inventory` is not on PATH; Debian's package is ansible-core");
        return Ok(());
    }

    let home = platform.sandbox().path();
    let script = home.join("hearth.sh");
    let hearth = program("hearth")?;
    fs::write(
        &script,
        format!(
            "#!/bin/sh\nexec '{}' inventory --all-projects \"$@\"\n",
            hearth.display()
        ),
    )?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    let ansible = |name: &str| {
        Cmd::new(name)
            .arg("-i")
            .arg(&script)
            .env("HOME", home)
            .env("LC_ALL", "C.UTF-8")
            .env("HEARTH_CONFIG", home.join("root.toml"))
            .timeout_s(300)
    };

    let output = ansible("ansible-inventory").arg("--list").ok()?;
    ensure!(!output.stderr.contains("WARNING"), "{output}");
    let inventory = output.json()?;
    ensure!(
        inventory["project_shop"]["hosts"] == json!(["standby.shop.hearth.internal", WEB_HOST]),
        "{inventory}"
    );
    ensure!(
        inventory["label_role_web"]["hosts"] == json!([WEB_HOST]),
        "{inventory}"
    );
    let address = &platform.json("vm show web --project shop")?["address"];
    ensure!(
        inventory["_meta"]["hostvars"][WEB_HOST]["ansible_host"] == *address,
        "{inventory}"
    );

    // The label `note` of `web` is `{{ 6 * 7 }}`. Ansible must treat it as literal text, not evaluate it as a
    // template. The `debug` module runs on the control node, so it needs no connection to the VM.
    let debug = ansible("ansible")
        .words("state_running -m debug -a")
        .arg("msg={{ hearth_labels.note }}");
    debug.ok()?.expect_text(&["{{ 6 * 7 }}"]).map(drop)
}
