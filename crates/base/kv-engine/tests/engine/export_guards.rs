//! Tests that an import detects a corrupt export, including corruption that per-frame checksums cannot
//! detect.

use kv_engine::{Batch, Engine, EngineError, MemoryDisk};

#[test]
fn an_import_refuses_a_missing_repeated_or_trailing_frame_and_any_changed_byte() -> Result<(), EngineError> {
    let source = Engine::memory(&MemoryDisk::new());
    let keyspaces = [source.keyspace("a")?];
    let mut batch = Batch::new();
    for key in ["1", "2"] {
        batch.put(&keyspaces[0], key, "value");
    }
    source.write(batch)?;
    let mut export = source.snapshot()?.export(&keyspaces);
    let mut frames = Vec::new();
    // A limit of one byte puts each pair into a frame of its own.
    while let Some(frame) = export.next_chunk(1)? {
        frames.push(frame.to_vec());
    }

    let concat_frames = |order: &[usize]| {
        order
            .iter()
            .flat_map(|index| frames[*index].clone())
            .collect::<Vec<u8>>()
    };
    let import = |bytes: &[u8]| {
        let target = Engine::memory(&MemoryDisk::new());
        let mut import = target.import(&[target.keyspace("a")?])?;
        import.feed(bytes)?;
        import.finish()
    };

    // Frames 0 and 1 hold one pair each, and frame 2 ends the export.
    let intact = concat_frames(&[0, 1, 2]);
    import(&intact)?;
    // A missing pair, a repeated pair, a missing end, and a frame after the end.
    for order in [&[0, 2][..], &[0, 1, 1, 2], &[0, 1], &[0, 1, 2, 0]] {
        assert!(import(&concat_frames(order)).is_err(), "{order:?}");
    }
    for offset in 0..intact.len() {
        let mut changed = intact.clone();
        changed[offset] ^= 1;
        assert!(import(&changed).is_err(), "byte {offset}");
    }
    Ok(())
}
