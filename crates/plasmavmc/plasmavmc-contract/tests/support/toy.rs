//! A toy kernel of a few instructions for the real Firecracker. It prints [`BOOT_MARKER`] on the first serial port,
//! then prints [`TICK_MARKER`] in a loop, and resets the machine when the keyboard controller has input
//! (Ctrl+Alt+Del).

pub(crate) const BOOT_MARKER: &str = "toy kernel is up";
pub(crate) const TICK_MARKER: &str = "toy tick";
/// Firecracker does not load a kernel below 1 MiB.
const LOAD_ADDRESS: u64 = 0x10_0000;
/// Number of keyboard controller polls between two ticks. Each poll causes a VM exit, which takes about 2 µs,
/// or up to 100 µs under nested virtualization.
const POLLS_PER_TICK: u32 = 2000;
/// Size of the ELF header and one program header.
const ELF_HEADERS_BYTES: usize = 64 + 56;

/// Emits code that writes `length` bytes at the address `text_address` to the first serial port:
///
/// `mov rsi, text; mov ecx, len; mov dx, 0x3f8; 1: lodsb; out dx, al; loop 1b`
fn emit_serial_write(code: &mut Vec<u8>, text_address: u64, length: usize) {
    code.extend([0x48, 0xbe]);
    code.extend(text_address.to_le_bytes());
    code.push(0xb9);
    code.extend(u32::try_from(length).unwrap().to_le_bytes());
    code.extend([0x66, 0xba, 0xf8, 0x03, 0xac, 0xee, 0xe2, 0xfc]);
}

/// Returns the kernel as an ELF executable: 0x200 bytes of code, followed by the two strings.
pub(crate) fn kernel() -> Vec<u8> {
    let boot_line = format!("{BOOT_MARKER}\r\n");
    let tick_line = format!("{TICK_MARKER}\r\n");
    let strings_address = LOAD_ADDRESS + 0x200;
    let mut code = Vec::new();
    emit_serial_write(&mut code, strings_address, boot_line.len());
    let loop_start = code.len();
    code.push(0xb9); // mov ecx, POLLS_PER_TICK
    code.extend(POLLS_PER_TICK.to_le_bytes());
    // 1: in al, 0x64; test al, 1; jnz end; dec ecx; jnz 1b
    code.extend([0xe4, 0x64, 0xa8, 0x01, 0x75, 0x00, 0xff, 0xc9, 0x75, 0xf6]);
    // The operand of `jnz end` is the 0x00 above, which is patched below.
    let exit_jump_operand = code.len() - 5;
    emit_serial_write(
        &mut code,
        strings_address + boot_line.len() as u64,
        tick_line.len(),
    );
    // The displacement counts from the end of the 5-byte jump.
    let loop_displacement = loop_start as i64 - (code.len() as i64 + 5);
    code.push(0xe9); // jmp loop_start
    code.extend(i32::try_from(loop_displacement).unwrap().to_le_bytes());
    // Patch `jnz end` to jump to the reset code that follows.
    code[exit_jump_operand] = u8::try_from(code.len() - exit_jump_operand - 1).unwrap();
    code.extend([0xb0, 0xfe, 0xe6, 0x64, 0xf4, 0xeb, 0xfd]); // mov al, 0xfe; out 0x64, al; hlt; jmp .-1
    assert!(code.len() <= 0x200);
    code.resize(0x200, 0);
    code.extend(boot_line.bytes().chain(tick_line.bytes()));
    build_elf(&code)
}

/// Wraps `code` in an ELF64 executable with a single loadable segment.
fn build_elf(code: &[u8]) -> Vec<u8> {
    let offset = ELF_HEADERS_BYTES as u64;
    // The ELF header starts with the magic number, then: 64-bit, little-endian, version 1.
    let mut file = vec![0x7f, b'E', b'L', b'F', 2, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    for half in [2u16, 62] {
        file.extend(half.to_le_bytes()); // executable, x86-64
    }
    file.extend(1u32.to_le_bytes()); // version
    for long in [LOAD_ADDRESS, 64, 0] {
        file.extend(long.to_le_bytes()); // entry, program headers, no sections
    }
    file.extend(0u32.to_le_bytes()); // flags

    // The size of this header, the size and number of program headers, and three fields for sections.
    for half in [64u16, 56, 1, 0, 0, 0] {
        file.extend(half.to_le_bytes());
    }
    // The program header.
    for word in [1u32, 7] {
        file.extend(word.to_le_bytes()); // loadable; readable, writable, executable
    }
    // File offset, virtual and physical address, size in the file and in memory, and alignment.
    for long in [
        offset,
        LOAD_ADDRESS,
        LOAD_ADDRESS,
        code.len() as u64,
        code.len() as u64,
        8,
    ] {
        file.extend(long.to_le_bytes());
    }
    assert_eq!(file.len(), ELF_HEADERS_BYTES);
    file.extend(code);
    file
}
