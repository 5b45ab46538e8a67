//! Sets jemalloc as the servers' global allocator and configures it (decision 0014). This is a separate crate
//! so that it is compiled with optimisations even though `hearthd` is not.
//!
//! It does not know any service.
//!
//! Entry points: add `use hearth_allocator as _;` to a program.
//!
//! Invariants: only programs depend on this crate, never libraries.

/// Memory for requests is allocated on one thread and freed on another, which is slow with the C library's
/// allocator.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// jemalloc's options, tuned for a host that runs a dozen small servers: one arena per core instead of four,
/// and one background thread that returns freed pages within two seconds. They are set here because `cargo
/// install` does not read cargo's configuration.
#[expect(unsafe_code, reason = "jemalloc finds its settings by this symbol name")]
// SAFETY: jemalloc declares the symbol as a weak `const char *`; this is a thin pointer to a NUL-terminated string.
#[unsafe(export_name = "_rjem_malloc_conf")]
static SETTINGS: &[u8; 61] = b"narenas_ratio:1,dirty_decay_ms:2000,max_background_threads:1\0";
