"""What a program in Python does with PyPI's `tikv-client` 0.0.4: `tour.py RAW_PORT TXN_PORT`. A line `ok NAME` for each step."""

import asyncio
import os
import sys

from tikv_client.asynchronous import RawClient, TransactionClient


async def raw(address):
    client = await RawClient.connect([address])
    await client.put(b"k1", b"v1")
    await client.batch_put({b"k%d" % n: b"v%d" % n for n in range(2, 7)})
    assert await client.get(b"k3") == b"v3"
    assert await client.get(b"none") is None
    assert await client.batch_get([b"k1", b"k4", b"none"]) == [(b"k1", b"v1"), (b"k4", b"v4")]
    print("ok raw puts and gets")
    assert await client.scan(b"k2", end=b"k4", limit=10) == [(b"k2", b"v2"), (b"k3", b"v3")]
    assert await client.scan(b"k4", end=None, limit=10, include_start=False) == [(b"k5", b"v5"), (b"k6", b"v6")]
    assert await client.scan_keys(None, end=None, limit=2) == [b"k1", b"k2"]
    print("ok raw scans")
    await client.delete(b"k1")
    await client.batch_delete([b"k2", b"k3"])
    await client.delete_range(b"k4", end=b"k6")
    assert await client.scan_keys(None, end=None, limit=10) == [b"k6"]
    print("ok raw deletions")
    keys = [b"u" + (254).to_bytes(8, "big"), b"*id", b"r\0\0\0*id", b"x\1\2\3id"]
    client = await RawClient.connect([address])
    for key in keys:
        await client.put(key, key)
    assert [await client.get(key) for key in keys] == keys
    print("ok binary keys")


async def transactions(address, pessimistic):
    client = await TransactionClient.connect([address])
    kind = b"p" if pessimistic else b"o"
    key = lambda n: b"x" + kind + b"%d" % n
    txn = await client.begin(pessimistic=pessimistic)
    for n in range(1, 6):
        await txn.put(key(n), b"v%d" % n)
    assert await txn.get(key(3)) == b"v3"
    await txn.commit()

    before = await client.current_timestamp()
    txn = await client.begin(pessimistic=pessimistic)
    assert await txn.get_for_update(key(1)) == b"v1"
    await txn.put(key(1), b"new")
    await txn.delete(key(2))
    await txn.commit()
    old, new = (
        client.snapshot(at, pessimistic=pessimistic) for at in (before, await client.current_timestamp())
    )
    assert (await old.get(key(1)), await old.get(key(2))) == (b"v1", b"v2")
    assert (await new.get(key(1)), await new.get(key(2))) == (b"new", None)
    assert await new.batch_get([key(1), key(4)]) == [(key(1), b"new"), (key(4), b"v4")]
    rest = [(key(n), b"v%d" % n) for n in (3, 4, 5)]
    assert await new.scan(key(1), end=key(6), limit=2**32 - 1, include_start=False) == rest
    print("ok transactions", "with locks" if pessimistic else "without locks")


async def conflict(address):
    client = await TransactionClient.connect([address])
    first, second = await client.begin(pessimistic=False), await client.begin(pessimistic=False)
    for txn in (first, second):
        await txn.get(b"contended")
        await txn.put(b"contended", b"mine")
    await first.commit()
    try:
        await second.commit()
    except Exception as error:
        assert "onflict" in str(error), error
        await second.rollback()
        print("ok a conflict")
    else:
        raise AssertionError("both committed")


async def main(raw_address, address):
    await raw(raw_address)
    for pessimistic in (False, True):
        await transactions(address, pessimistic)
    await conflict(address)


asyncio.run(main(*sys.argv[1:]))
# The package's threads cannot be stopped, and call into the interpreter while it is taken down.
sys.stdout.flush()
os._exit(0)
