"""The client, which runs in a task: `postgres_client.py LOG` inserts numbered rows until it is stopped.

Each number is sent once. After its commit is acknowledged, LOG gets a line with the time and the number.
"""

import itertools
import sys
import time
from pathlib import Path

import psycopg2  # type: ignore[import-untyped]

# As in the guide. PGHOST lists the members.
CONNECTION = (
    "target_session_attrs=read-write connect_timeout=2 tcp_user_timeout=5000"
    " keepalives_idle=2 keepalives_interval=1 user=app dbname=app"
)
PAUSE = 0.1


def main() -> None:
    numbers = itertools.count(time.time_ns() // 1000)
    with Path(sys.argv[1]).open("a", buffering=1) as log:
        while True:
            try:
                connection = psycopg2.connect(CONNECTION)
                connection.autocommit = True
                cursor = connection.cursor()
                cursor.execute("CREATE TABLE IF NOT EXISTS rows (number bigint PRIMARY KEY)")
                for number in numbers:
                    cursor.execute("INSERT INTO rows VALUES (%s)", (number,))
                    print(time.time(), number, file=log)
                    time.sleep(PAUSE)
            except psycopg2.Error as error:
                print(" ".join(str(error).split()), flush=True)
                time.sleep(PAUSE)


if __name__ == "__main__":
    main()
