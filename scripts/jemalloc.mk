# Shortens jemalloc's build, which compiles every file three times. .cargo/config.toml has make read this before jemalloc's Makefile.

# Rust links only the position-independent objects.
override C_OBJS :=
# These are compiled only for their lists of symbols.
src/%.sym.o: CFLAGS += -O0
