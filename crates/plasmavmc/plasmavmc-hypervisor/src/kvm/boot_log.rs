//! Parses firmware logs to tell whether the firmware found something to boot.

use crate::BootProgress;

pub(super) const NO_BIOS_DEVICE: &str =
    "no bootable device: the BIOS found no boot loader on any disk or CD-ROM";
pub(super) const UEFI_ONLY_DISK: &str =
    "no bootable device: the disk has no BIOS boot code and needs UEFI firmware";
const NO_UEFI_DEVICE: &str = "no bootable device: the UEFI firmware found no boot loader that it may start";

/// Returns the boot progress according to SeaBIOS's debug output, or `None` if `log` has no relevant line.
pub(super) fn parse_seabios(log: &str) -> Option<BootProgress> {
    for line in log.lines().rev() {
        if line.starts_with("No bootable device") {
            return Some(BootProgress::Failed(NO_BIOS_DEVICE));
        }
        // `Booting from Hard Disk...` is only an attempt. `Booting from 0000:7c00`, with an address, is the
        // jump into the boot sector.
        if line.starts_with("Booting from ") && line.contains(':') {
            return Some(BootProgress::Started);
        }
        // SeaBIOS has just started, or a boot attempt has failed and returned to it through interrupt 0x18.
        if line.starts_with("SeaBIOS (version") || line.starts_with("enter handle_18") {
            return Some(BootProgress::Firmware);
        }
    }
    None
}

/// Returns the boot progress according to OVMF's messages on the serial console, or `None` if `log` has none.
pub(super) fn parse_ovmf(log: &str) -> Option<BootProgress> {
    // `BdsDxe` is the part of OVMF that selects the boot device.
    let (_, message) = log.lines().rev().find_map(|line| line.split_once("BdsDxe: "))?;
    let is_starting = message.starts_with("starting ");
    // The firmware volume (`Fv`) holds the shell and the setup menu. They come last in the boot order, so
    // OVMF starts them only if no device has booted.
    let is_starting_builtin = is_starting && message.contains(" from Fv(");
    if message.starts_with("No bootable option") || is_starting_builtin {
        Some(BootProgress::Failed(NO_UEFI_DEVICE))
    } else if is_starting {
        Some(BootProgress::Started)
    } else {
        Some(BootProgress::Firmware)
    }
}

/// Whether a boot sector is a GPT's protective MBR without boot code. A BIOS jumps into such a sector and
/// hangs. `dump` is the sector as the monitor command `xp /512xb` prints it, with a `0xNN` word for each
/// byte.
pub(super) fn is_uefi_only_boot_sector(dump: &str) -> bool {
    const BOOT_CODE_BYTES: usize = 440;
    const FIRST_PARTITION_TYPE_OFFSET: usize = 450;
    const PROTECTIVE_PARTITION_TYPE: u8 = 0xee;
    const BOOT_SIGNATURE: &[u8] = b"\x55\xaa";

    let sector: Vec<u8> = dump
        .split_whitespace()
        .filter_map(|word| u8::from_str_radix(word.strip_prefix("0x")?, 16).ok())
        .collect();
    sector.len() == 512
        && sector.ends_with(BOOT_SIGNATURE)
        && sector[FIRST_PARTITION_TYPE_OFFSET] == PROTECTIVE_PARTITION_TYPE
        && sector[..BOOT_CODE_BYTES].iter().all(|byte| *byte == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_seabios_message_determines_the_progress() {
        let banner = "SeaBIOS (version 1.16.2-debian-1.16.2-1)\nBooting from Hard Disk...\n";
        let failed = "Boot failed: not a bootable disk\n\nenter handle_18:\n  NULL\nNo bootable device.\n";
        assert_eq!(parse_seabios("unimplemented handle_15XX\n"), None);
        assert_eq!(parse_seabios(banner), Some(BootProgress::Firmware));
        assert_eq!(
            parse_seabios(&[banner, failed].concat()),
            Some(BootProgress::Failed(NO_BIOS_DEVICE))
        );
        let rebooted = [failed, banner, "Booting from 0000:7c00\n"].concat();
        assert_eq!(parse_seabios(&rebooted), Some(BootProgress::Started));
    }

    #[test]
    fn last_ovmf_message_determines_the_progress() {
        let missing = "\x1b[01;01HBdsDxe: failed to load Boot0001 \"UEFI Misc Device\" from PciRoot(0x0): Not Found\r\n";
        let shell =
            "BdsDxe: starting Boot0002 \"EFI Internal Shell\" from Fv(7CB8BDC9)/FvFile(7C04A583)\r\nShell> ";
        let disk = "BdsDxe: starting Boot0001 \"UEFI Misc Device\" from PciRoot(0x0)/Pci(0x2,0x0)\r\n";
        let failed = Some(BootProgress::Failed(NO_UEFI_DEVICE));
        assert_eq!(parse_ovmf("login: "), None);
        assert_eq!(parse_ovmf(missing), Some(BootProgress::Firmware));
        assert_eq!(parse_ovmf(&[missing, shell].concat()), failed);
        assert_eq!(
            parse_ovmf("BdsDxe: No bootable option or device was found.\r\n"),
            failed
        );
        assert_eq!(
            parse_ovmf(&[shell, "\n", disk].concat()),
            Some(BootProgress::Started)
        );
    }

    #[test]
    fn a_protective_mbr_with_boot_code_is_bootable() {
        let dump =
            |sector: &[u8]| String::from_iter(sector.iter().map(|byte| format!("7c00: {byte:#04x}\r\n")));
        let mut sector = [0; 512];
        assert!(!is_uefi_only_boot_sector(&dump(&sector)));
        // The protective partition type, and the boot signature.
        sector[450] = 0xee;
        sector[510] = 0x55;
        sector[511] = 0xaa;
        assert!(is_uefi_only_boot_sector(&dump(&sector)));
        // A jump instruction is boot code.
        sector[0] = 0xeb;
        assert!(!is_uefi_only_boot_sector(&dump(&sector)));
    }
}
