//! CPU models: `host`, the levels of the x86-64 psABI, and QEMU's own named models.

use crate::AcceleratorKind;

/// The model that passes the host's CPU through.
pub(crate) const HOST: &str = "host";
/// The model used for `host` under TCG: x86-64-v2, which current distributions require, without the features
/// that are slow to emulate.
const TCG_HOST: &str = "qemu64,+cx16,+lahf_lm,+popcnt,+sse3,+ssse3,+sse4.1,+sse4.2,+rdrand";

/// Each psABI level with the flags that it adds to the previous level. The first level is plain `qemu64`.
/// Running guests depend on these lists, so they must never change.
const LEVELS: [(&str, &str); 5] = [
    ("x86-64-v1", ""),
    ("x86-64-v2", "cx16 lahf-lm popcnt pni sse4.1 sse4.2 ssse3"),
    ("x86-64-v2-AES", "aes pclmulqdq"),
    // Every x86-64-v3 CPU has `xsaveopt`. Without it, Linux hangs under TCG when it enables XSAVE.
    (
        "x86-64-v3",
        "abm avx avx2 bmi1 bmi2 f16c fma movbe xsave xsaveopt",
    ),
    ("x86-64-v4", "avx512bw avx512cd avx512dq avx512f avx512vl"),
];

/// Returns the psABI levels that the host supports, given the named models that it can run and its CPU flags.
pub(super) fn levels(models: &[String], flags: &[String]) -> impl Iterator<Item = String> {
    let has_qemu64 = models.iter().any(|model| model == "qemu64");
    let has_flag = |flag: &str| flags.iter().any(|host_flag| host_flag == flag);
    let supported = LEVELS
        .iter()
        .take_while(move |(_, added)| has_qemu64 && added.split_whitespace().all(has_flag));
    supported.map(|(name, _)| (*name).to_owned())
}

/// Returns the value of `-cpu`. The model defaults to `host`. With `enforce`, QEMU fails instead of leaving
/// out a flag that the host lacks.
pub(crate) fn option(model: Option<&str>, accelerator: AcceleratorKind) -> String {
    let model = model.unwrap_or(HOST);
    if model == HOST {
        return match accelerator {
            AcceleratorKind::Kvm => HOST.to_owned(),
            AcceleratorKind::Tcg => TCG_HOST.to_owned(),
        };
    }
    let Some(level) = LEVELS.iter().position(|(name, _)| *name == model) else {
        // The model is one of QEMU's named models.
        return format!("{model},enforce=on");
    };
    let mut value = "qemu64,enforce=on".to_owned();
    for (_, added) in &LEVELS[..=level] {
        for flag in added.split_whitespace() {
            value += &format!(",{flag}=on");
        }
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_needs_every_level_below_it() {
        // Without `qemu64`, there is not even the first level.
        assert_eq!(levels(&["kvm32".to_owned()], &[]).count(), 0);
        let base = ["qemu64".to_owned()];
        let highest_level = |flags: &str| {
            let flags: Vec<String> = flags.split(' ').map(str::to_owned).collect();
            levels(&base, &flags).last()
        };
        let v2 = "cx16 lahf-lm popcnt pni sse4.1 sse4.2 ssse3";
        let v3 = "abm avx avx2 bmi1 bmi2 f16c fma movbe xsave xsaveopt";
        assert_eq!(highest_level("cx16").unwrap(), "x86-64-v1");
        // The flags of v3 do not count while those of v2-AES are missing.
        assert_eq!(highest_level(&format!("{v2} {v3}")).unwrap(), "x86-64-v2");
        assert_eq!(
            highest_level(&format!("{v2} {v3} aes pclmulqdq")).unwrap(),
            "x86-64-v3"
        );

        let cpu = option(Some("x86-64-v3"), AcceleratorKind::Kvm);
        assert!(
            cpu.contains(",sse4.2=on") && cpu.contains(",avx2=on") && !cpu.contains("avx512"),
            "{cpu}"
        );
    }
}
