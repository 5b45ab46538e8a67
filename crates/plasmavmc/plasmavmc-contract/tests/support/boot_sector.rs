//! Minimal guests that consist of one boot sector. They are ready as soon as the BIOS finishes, and then use
//! no CPU.

use std::fs::File;
use std::io::Write;
use std::path::Path;

/// Printed once per boot by the guest of [`write_responsive_guest`], after it has enabled the ACPI power button.
pub(crate) const BOOT_MARKER: &str = "boot sector: up";

const DISK_BYTES: u64 = 16 << 20;

// 16-bit x86 machine code, one instruction per line. `PM1_EN`, `PM1_STS` and `PM1_CNT` are the I/O ports of
// the ACPI enable, status and control registers.

const ENABLE_POWER_BUTTON: &[&[u8]] = &[
    &[0xba, 0x02, 0x06], // mov dx, PM1_EN
    &[0xb8, 0x00, 0x01], // mov ax, PWRBTN
    &[0xef],             // out dx, ax
];

const POWER_OFF_ON_BUTTON: &[&[u8]] = &[
    &[0xfb],             // wait: sti
    &[0xf4],             // hlt
    &[0xba, 0x00, 0x06], // mov dx, PM1_STS
    &[0xed],             // in ax, dx
    &[0xf6, 0xc4, 0x01], // test ah, PWRBTN >> 8
    &[0x74, 0xf5],       // jz wait
    &[0xba, 0x04, 0x06], // mov dx, PM1_CNT
    &[0xb8, 0x00, 0x20], // mov ax, SLP_EN
    &[0xef],             // out dx, ax
];

const HALT: &[&[u8]] = &[
    &[0xfa],       // halt: cli
    &[0xf4],       // hlt
    &[0xeb, 0xfc], // jmp halt
];

/// Writes the raw image of a guest that prints [`BOOT_MARKER`] and powers off when its power button is pressed.
pub(crate) fn write_responsive_guest(image: &Path) {
    let mut code = ENABLE_POWER_BUTTON.concat();
    code.extend([0xba, 0xf8, 0x03]); // mov dx, COM1
    for byte in BOOT_MARKER.bytes() {
        code.extend([0xb0, byte, 0xee]); // mov al, byte; out dx, al
    }
    code.extend(POWER_OFF_ON_BUTTON.concat());
    code.extend(HALT.concat());
    write_boot_image(image, code);
}

/// Writes the raw image of a guest that ignores its power button.
pub(crate) fn write_unresponsive_guest(image: &Path) {
    write_boot_image(image, HALT.concat());
}

fn write_boot_image(image: &Path, mut sector: Vec<u8>) {
    // A boot sector has 512 bytes, of which the last two are the boot signature.
    sector.resize(510, 0);
    sector.extend([0x55, 0xaa]);
    let mut file = File::create(image).unwrap();
    file.write_all(&sector).unwrap();
    file.set_len(DISK_BYTES).unwrap();
}
