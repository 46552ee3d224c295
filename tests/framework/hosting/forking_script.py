"""Forks while threads publish, and prints each acknowledged number. It ends without closing the client."""

from __future__ import annotations

import itertools
import os
import sys
import threading
import warnings

from tests.framework.hosting.shop import create_shop

shop = create_shop()
client = shop.app.sync_client(timeout_s=100)
orders = client.table(shop.count, "orders")


def publish(number: int) -> None:
    client.publish(shop.order(customer="ada", number=number))
    os.write(1, b"%d\n" % number)


def main() -> None:
    warnings.filterwarnings("ignore", ".*multi-threaded")  # Python warns about the script's own threads
    numbers = itertools.count()
    stopping = threading.Event()

    def publish_until_stopped() -> None:
        while not stopping.is_set():
            publish(next(numbers))

    threads = [threading.Thread(target=publish_until_stopped) for _ in range(3)]
    for thread in threads:
        thread.start()
    for child_number in (-1, -2, -3):
        publish(next(numbers))
        orders.get("ada")
        if (child := os.fork()) == 0:
            publish(child_number)
            orders.get("ada")
            sys.exit()  # runs the exit handlers that it has inherited
        assert os.waitpid(child, 0)[1] == 0
    stopping.set()
    for thread in threads:
        thread.join()

    # A child that outlives its parent, as a daemon does, must not hold the parent's lock of the embedded log.
    publish(next(numbers))
    read_end, write_end = os.pipe()
    if os.fork() == 0:
        os.close(write_end)
        os.read(read_end, 1)
        publish(-4)
    else:
        publish(next(numbers))
        os._exit(0)


if __name__ == "__main__":
    main()
