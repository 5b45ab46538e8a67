//! The servers' memory allocator and its settings (decision 0014). It is a crate of its own so that it is optimised
//! although `hearthd` is not.
//!
//! It does not know any service.
//!
//! Entry points: `use hearth_allocator as _;` in a program.
//!
//! Invariants: no library depends on it.

/// Requests are allocated on one thread and freed on another, which the C library's allocator is slow at.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// A machine runs a dozen small servers: one arena for each core instead of four, and freed pages are returned within two
/// seconds, by one thread. Set here and not in cargo's configuration, which `cargo install` does not read.
#[expect(unsafe_code, reason = "jemalloc finds its settings by this symbol name")]
// SAFETY: jemalloc declares the symbol as a weak `const char *`; this is a thin pointer to a NUL-terminated string.
#[unsafe(export_name = "_rjem_malloc_conf")]
static SETTINGS: &[u8; 61] = b"narenas_ratio:1,dirty_decay_ms:2000,max_background_threads:1\0";
