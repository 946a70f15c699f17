"""Browser tests of what the status page says during incidents. Arguments:

`small=URL`    page of a new server with 8 MiB
`port=PORT`    its cache port
`cluster=URL`  page of a node that has two peers, one of them frozen

The cases of the small server build on each other, and move its clock. If `LARDER_TEST_SCREENSHOTS` names a directory,
each case writes screenshots there.
"""

import os
import random
import socket
import sys
import time

from browser import Browser

WORDS = dict(word.partition("=")[::2] for word in sys.argv[1:])
SMALL, PORT, CLUSTER = WORDS["small"], int(WORDS["port"]), WORDS["cluster"]

# Three times the memory of the small server.
KEYS = [b"session:%d" % number for number in range(12_000)]
VALUE_SIZE = 2000
GETS_PER_S = 100


def ask(requests):
    """Sends requests to the small server, and returns the line of each reply."""
    with socket.create_connection(("127.0.0.1", PORT), 60) as client:
        client.sendall(b"".join(request + b"\r\n" for request in requests))
        replies = client.makefile("rb")
        return [replies.readline().strip() for _ in requests]


def store(keys):
    ask([b"ms %s %d\r\n%s" % (key, VALUE_SIZE, os.urandom(VALUE_SIZE)) for key in keys])


def pass_time(seconds):
    ask([b"debugtime p", b"debugtime +%d" % seconds])
    # The maintenance thread has to notice the new time before the next requests.
    time.sleep(0.15)


def read_for_ten_seconds(refill=False):
    keys = random.sample(KEYS, 10 * GETS_PER_S)
    replies = ask([b"mg " + key for key in keys])
    if refill:
        store([key for key, reply in zip(keys, replies, strict=True) if reply == b"EN"])
    pass_time(10)


def estimates(page):
    """The hit ratio and the misses per second, from a quarter to four times the memory."""
    rows = "[...document.querySelectorAll('[data-table=sizes] tbody tr')]"
    rows = page.eval(rows + ".map(r => [2, 3].map(i => parseFloat(r.cells[i].textContent)))")
    assert len(rows) == 5, rows
    return rows


def photograph(browser, name, url, view=None):
    """`view` is the selector of the element to scroll to."""
    folder = os.environ.get("LARDER_TEST_SCREENSHOTS")
    for width in (1280, 360) if folder else ():
        with browser.page(width=width, height=1000) as page:
            page.open(url)
            page.await_true("document.body.className === 'live'")
            if view:
                page.eval(f"document.querySelector('{view}').scrollIntoView({{block: 'center'}})")
            page.screenshot(f"{folder}/{name}-{width}.png")


def a_session_store_that_is_too_small_is_told_to_raise_the_limit(browser, page):
    pass_time(600)
    store(KEYS)
    for _ in range(6):
        read_for_ten_seconds()
    page.open(SMALL)
    assert "warning" in page.text("#verdict"), page.text("#verdict")
    warnings = page.text("#warnings")
    assert "evicted" in warnings and "raise -m" in warnings, warnings
    assert "expire" not in warnings, warnings
    _, _, (today, _), _, (fourfold, _) = estimates(page)
    assert today < 40 and fourfold > 55, estimates(page)
    photograph(browser, "too-small", SMALL)


def misses_per_second_leave_out_the_idle_minutes(browser, page):
    def is_current():
        read_for_ten_seconds()
        page.open(SMALL)
        hit_percent, misses = estimates(page)[2]
        return abs(misses - GETS_PER_S * (1 - hit_percent / 100)) < 5

    pass_time(3600)
    # A late maintenance thread can spoil an interval, but a mean would take an hour to recover.
    assert any(is_current() for _ in range(10)), estimates(page)
    photograph(browser, "misses", SMALL + "#memory", "[data-table=sizes]")


def earlier_evictions_are_not_blamed_on_a_raised_limit(browser, page):
    read_for_ten_seconds(refill=True)
    assert ask([b"cache_memlimit 64"]) == [b"OK"]
    for _ in range(4):
        read_for_ten_seconds(refill=True)
    page.open(SMALL)
    findings = page.text("#warnings") + page.text("#advice")
    assert "the memory limit was raised to 64" in findings, findings
    assert "raise -m" not in findings and "lower -m" not in findings, findings
    _, _, (today, _), _, (fourfold, _) = estimates(page)
    assert fourfold - today < 1, estimates(page)
    photograph(browser, "raised", SMALL, "#advice")


def a_frozen_node_is_down(browser, page):
    page.open(CLUSTER)
    page.await_true("document.querySelector('#nodes').textContent === '1 of 3 nodes down'")
    page.open(CLUSTER)
    assert "critical" in page.text("#verdict"), page.text("#verdict")
    assert "does not respond" in page.text("#warnings"), page.text("#warnings")
    photograph(browser, "frozen", CLUSTER)


CASES = [
    a_session_store_that_is_too_small_is_told_to_raise_the_limit,
    misses_per_second_leave_out_the_idle_minutes,
    earlier_evictions_are_not_blamed_on_a_raised_limit,
    a_frozen_node_is_down,
]

if __name__ == "__main__":
    with Browser() as chromium, chromium.page() as tab:
        for case in CASES:
            case(chromium, tab)
            print(f"passed: {case.__name__}", flush=True)
    print(f"passed: all {len(CASES)} cases")
