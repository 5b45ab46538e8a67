# Shortens jemalloc's build, which compiles every file three times. .cargo/config.toml has make read this before jemalloc's Makefile.

# Rust links only the position-independent objects.
override C_OBJS :=
# Another pass only lists the internal symbols, to give them a prefix. They are hidden, and nothing else links a jemalloc.
override C_SYMS :=
# The pass's script would read standard input if it had no file.
include/jemalloc/internal/private_namespace.gen.h: /dev/null
