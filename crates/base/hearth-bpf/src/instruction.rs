//! The encoding of eBPF instructions (RFC 9669).

use crate::{Map, descriptor};

// Loads from and stores to the address in a register, plus an offset.
pub const LOAD_U8: u8 = 0x71;
pub const LOAD_U16: u8 = 0x69;
pub const LOAD_U32: u8 = 0x61;
pub const STORE_U32: u8 = 0x63;

// Operations on a register and a constant. `OR`, `AND` and `XOR` work on the low 32 bits.
pub const SET: u8 = 0xb7;
pub const ADD: u8 = 0x07;
pub const OR: u8 = 0x44;
pub const AND: u8 = 0x54;
pub const XOR: u8 = 0xa4;

// Operations on two registers. `SUBTRACT` works on the low 32 bits.
pub const COPY: u8 = 0xbf;
pub const SUBTRACT: u8 = 0x1c;

// Jumps that compare a register with a constant.
pub const IF_EQUAL: u8 = 0x15;
pub const IF_NOT_EQUAL: u8 = 0x55;
pub const IF_ABOVE: u8 = 0x25;
pub const IF_ANY_BIT: u8 = 0x45;

// Jumps that compare two registers.
pub const IF_ABOVE_REGISTER: u8 = 0x2d;
pub const IF_AT_MOST_REGISTER: u8 = 0xbd;

pub const JUMP: u8 = 0x05;
/// Calls the kernel's helper function whose number is the constant.
pub const CALL: u8 = 0x85;
pub const EXIT: Instruction = op(0x95, 0, 0, 0, 0);

#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct Instruction {
    opcode: u8,
    registers: u8,
    /// A byte offset for a load or store, and the number of instructions to skip for a jump.
    pub offset: i16,
    immediate: u32,
}

/// Encodes an instruction. `destination` and `source` are register numbers.
#[must_use]
pub const fn op(opcode: u8, destination: u8, source: u8, offset: i16, immediate: u32) -> Instruction {
    let registers = if cfg!(target_endian = "little") {
        (source << 4) | destination
    } else {
        (destination << 4) | source
    };
    Instruction {
        opcode,
        registers,
        offset,
        immediate,
    }
}

/// Encodes an operation on a register and a constant.
#[must_use]
pub const fn with_constant(opcode: u8, register: u8, constant: u32) -> Instruction {
    op(opcode, register, 0, 0, constant)
}

/// Encodes an operation on two registers, which leaves its result in `destination`.
#[must_use]
pub const fn with_register(opcode: u8, destination: u8, source: u8) -> Instruction {
    op(opcode, destination, source, 0, 0)
}

/// Loads a reference to a map, as helper functions take it.
#[must_use]
pub fn load_map(register: u8, map: &Map) -> [Instruction; 2] {
    const PSEUDO_MAP_FD: u8 = 1;
    load_wide(register, PSEUDO_MAP_FD, map)
}

/// Loads the address of the first value of an array map.
#[must_use]
pub fn load_value_address(register: u8, map: &Map) -> [Instruction; 2] {
    const PSEUDO_MAP_VALUE: u8 = 2;
    load_wide(register, PSEUDO_MAP_VALUE, map)
}

/// A wide load occupies two instructions. The second holds an offset, which is zero here.
fn load_wide(register: u8, source: u8, map: &Map) -> [Instruction; 2] {
    const LOAD_WIDE: u8 = 0x18;
    [
        op(LOAD_WIDE, register, source, 0, descriptor(&map.fd)),
        op(0, 0, 0, 0, 0),
    ]
}
