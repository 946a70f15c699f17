"""Browser tests of the status page. Arguments:

`open=URL`    page without a token, of a server with `MARKUP` in a setting
`closed=URL`  page that requires the token
`secure=URL`  page that requires the token, over TLS with an unknown authority
`token=TEXT`  the token
`port=PORT`   cache port of the first server
`other=PORT`  cache port of the second server, with user `USER` and password `secret`
`pid=NUMBER`  process of the first server
`larderd=FILE`  the program, for a case that restarts a server
`free=PORT,PORT`  unused ports for that server
`keep=FILE`   write a screenshot to this file

Both servers log every request as slow. Each case opens its own page in one browser, and prints its name
when it has passed.
"""

import base64
import contextlib
import json
import os
import pathlib
import signal
import socket
import subprocess
import sys
import tempfile

from browser import Browser

WORDS = dict(word.partition("=")[::2] for word in sys.argv[1:])
OPEN, CLOSED, TOKEN = WORDS["open"], WORDS["closed"], WORDS["token"]
SECURE = WORDS["secure"]
PORT, OTHER, PID = int(WORDS["port"]), int(WORDS["other"]), int(WORDS["pid"])
FREE = WORDS["free"].split(",")
MARKUP = "<img src=x onerror=document.title='owned'>"
USER = MARKUP.replace(" ", "/")

VIEWS = ["overview", "memory", "keys", "clients", "workers", "cluster", "settings"]
HEADER_COLOURS = {
    "fine": "rgb(244, 245, 241)",
    "note": "rgb(244, 245, 241)",
    "warning": "rgb(246, 195, 67)",
    "critical": "rgb(179, 38, 30)",
}

TAB, ENTER, ESCAPE = ("Tab", 9), ("Enter", 13, "\r"), ("Escape", 27)
LEFT, RIGHT, DOWN = ("ArrowLeft", 37), ("ArrowRight", 39), ("ArrowDown", 40)


def send(request, end):
    """Sends a request to the first server and reads the reply up to `end`."""
    with socket.create_connection(("127.0.0.1", PORT), 20) as client:
        client.sendall(request)
        reply = b""
        while not reply.endswith(end):
            piece = client.recv(1 << 16)
            assert piece, reply
            reply += piece
    return reply


def store(count, first=0):
    """Stores `count` items."""
    requests = [b"set key:%d 0 0 5\r\nvalue\r\n" % n for n in range(first, first + count)]
    send(b"".join(requests) + b"mn\r\n", b"MN\r\n")


def fail_requests():
    """Sends enough failing requests for a diagnosis."""
    send(b"set text 0 0 1\r\nx\r\n" + b"incr text 1\r\n" * 1000 + b"mn\r\n", b"MN\r\n")


def texts(selector):
    """JavaScript expression for the texts of all matching elements."""
    return f"[...document.querySelectorAll({json.dumps(selector)})].map(e => e.textContent)"


def is_live(page):
    page.await_true("document.body.className === 'live'")


def show(page, view):
    """Follows a link of the navigation."""
    page.eval(f"document.querySelector('nav [href=\"#{view}\"]').click()")
    page.await_true(f"location.hash === '#{view}'")


def shown_tables(page):
    """Names of the visible tables of the current section."""
    tables = "[...document.querySelectorAll('.view table')].filter(t => t.offsetWidth > 0)"
    return page.eval(tables + ".map(t => t.dataset.table)")


def without_scripts_the_page_has_tables(browser):
    with browser.page(scripts=False) as page:
        page.open(OPEN)
        assert page.text("h1").startswith("larder"), page.text("h1")
        assert page.text("#health") == "ready"
        assert page.text("[data-tile=items] b") == "3"
        rows = "document.querySelectorAll('[data-table=%s] tbody tr').length"
        assert page.eval(rows % "workers") == 2
        assert page.eval(rows % "slabs") == 1
        assert page.eval(rows % "cluster") == 1
        assert page.eval(rows % "big-keys") == 3
        assert page.text("#advice h2") == "Notes"
        assert page.eval(rows % "settings") > 3
        # The request of `store`.
        found = "[...document.querySelectorAll('[data-table=slow] tbody tr')].find(r => r.cells[4].textContent === 'key:0')"
        slow = page.eval(f"[...{found}.cells].map(c => c.textContent)")
        assert all(time.endswith("s") for time in slow[:3]), slow
        assert slow[3:6] == ["set", "key:0", "4"] and slow[8].startswith("127.0.0.1:"), slow
        assert slow[9] == "-", slow
        assert "slow_log_us" in page.text("#slow .note"), page.text("#slow .note")
        heads = page.eval(texts("[data-table=workers] thead th"))
        assert heads[:3] == ["Worker", "CPU", "CPU 1 min"], heads
        busy = page.eval(texts("[data-table=workers] td.bar"))
        assert len(busy) == 4 and all(share.endswith("%") for share in busy), busy
        assert page.eval("document.getElementById('chart').hidden")
        assert "workers" not in shown_tables(page), shown_tables(page)
        show(page, "workers")
        assert shown_tables(page) == ["workers", "slow"], shown_tables(page)
        show(page, "cluster")
        assert shown_tables(page) == ["cluster"], shown_tables(page)
        assert page.text("[data-table=cluster] .good") == "up (this node)"
        # Controls that need scripts are disabled.
        assert page.eval("[...document.querySelectorAll('#tiles input')].every(i => i.disabled)")
        assert not page.complaints(), page.complaints()


def with_scripts_the_page_is_updated(browser):
    with browser.page() as page:
        page.open(OPEN)
        is_live(page)
        before = int(page.text("[data-tile=items] b"))
        store(40, first=100)
        page.await_true(f"document.querySelector('[data-tile=items] b').textContent == {before + 40}")
        page.await_true("document.querySelector('#requests-plot path.one').getAttribute('d').includes('L')")
        assert page.text("[data-table=slabs] tbody tr td:nth-child(3)") == str(before + 40)
        # A new slab class becomes a row.
        send(b"set large 0 0 9000\r\n" + b"x" * 9000 + b"\r\n", b"STORED\r\n")
        page.await_true("document.querySelectorAll('[data-table=slabs] tbody tr').length === 2")
        assert not page.complaints(), page.complaints()


def all_controls_can_be_reached_by_keyboard(browser):
    with browser.page() as page:
        page.open(OPEN)
        is_live(page)
        on = "(document.activeElement.id || document.activeElement.value || document.activeElement.tagName)"
        reached = []
        for _ in range(40):
            page.press(*TAB)
            reached.append(page.eval(on))
            if reached[-1] == "memory":
                page.press(*RIGHT)
                assert page.text("#chart-title") == "Items", page.text("#chart-title")
                page.press(*LEFT)
            if reached[-1] == "15m":
                page.press(*RIGHT)
                page.await_true("document.querySelector('[name=span][value=\"1h\"]').checked")
                is_live(page)
            if reached[-1] == "requests-plot":
                page.press(*LEFT)
                page.await_true("document.querySelector('#errors-chart .legend .time').textContent.startsWith('at ')")
                page.press(*ESCAPE)
                assert not page.eval("document.querySelector('#errors-chart .legend .time')")
            if reached[-1] == "chart-plot":
                show(page, "workers")
            if reached[-1] == "BUTTON":
                page.press(*ENTER)
                sorted_by = "document.activeElement.closest('th').ariaSort"
                page.await_true(f"{sorted_by} === 'ascending'")
                break
        for wanted in ("A", "requests-plot", "errors-plot", "15m", "memory", "chart-plot", "BUTTON"):
            assert wanted in reached, reached
        visible = "getComputedStyle(document.activeElement).outlineStyle"
        assert page.eval(visible) != "none", "the focus is visible"
        assert not page.complaints(), page.complaints()


def the_chart_has_latency_and_events(browser):
    send(b"flush_all\r\ncache_memlimit 32\r\n", b"OK\r\nOK\r\n")
    with browser.page() as page:
        page.open(OPEN)
        is_live(page)
        titles = page.eval(texts("#charts h2"))
        assert titles == ["Operations", "Hit ratio", "Latency (p99)", "Errors"], titles
        assert page.eval(texts("#hits-plot .value")) == ["0 %", "50 %", "100 %"]
        page.await_true("[...document.querySelectorAll('.plot')].every(plot => plot.querySelector('.time'))")

        def is_measured():
            # Only one event loop iteration in 32 is measured.
            for _ in range(32):
                send(b"get key:1\r\n", b"END\r\n")
            return page.eval("document.querySelector('#latency-plot path.one').getAttribute('d').includes('L')")

        page.wait(is_measured, "a latency")
        assert page.text("[data-tile=latency] .note").startswith("get p99"), page.text("[data-tile=latency]")
        # The legend keeps that latency when a newer point has none.
        history = "fetch('/api/v1/history').then(answer => answer.json())"
        page.await_true(history + ".then(history => history.series.get_p99_us.slice(-2).every(us => us === null))")
        assert page.text("#latency-chart .legend .one") != "get -"
        events = texts("#events li")
        page.await_true(f"{events}.length === 3")
        limit, flush, start = page.eval(events)
        assert limit.endswith(" memory limit changed to 32.0 MiB"), limit
        assert " flush_all by 127.0.0.1:" in flush, flush
        assert start.endswith(" items") and " larderd " in start, start
        assert page.eval("document.querySelectorAll('#latency-plot line.event').length") == 3
        # The cursor reads them, also by keyboard. Its first step skips the newest point, so they must be older.
        marks = "[...document.querySelectorAll('#latency-plot line.event')]"
        page.await_true(f"{marks}.every(mark => mark.x1.baseVal.value < mark.closest('.plot').clientWidth - 1)")
        page.eval("document.getElementById('latency-plot').focus()")
        near = texts("#latency-chart li.event")
        for _ in range(900):
            page.press(*LEFT)
            if any("flush_all" in text for text in page.eval(near)):
                break
        assert any("flush_all" in text for text in page.eval(near)), page.eval(near)
        assert not page.complaints(), page.complaints()
    store(3)


def a_new_server_fills_its_charts(browser):
    with browser.page() as page:
        page.open(OPEN)
        is_live(page)
        history = "fetch('/api/v1/history?span=15m').then(answer => answer.json())"
        page.await_true(history + ".then(history => history.series.time.length >= 15)")
        line = "document.querySelector('#%s-plot path.one')"
        assert page.eval(line % "chart" + ".getBBox().width") > 500
        colour = f"getComputedStyle({line}).color"
        assert page.eval(colour % "errors") != page.eval(colour % "requests")
        assert page.eval("document.querySelector('.view:has(#memory) section').id") == "sizes"


def every_section_fits_every_screen(browser):
    send(b"set shop:views/products/show:8f3a2b1c9d/en-US/24 0 0 20000\r\n" + b"x" * 20000 + b"\r\n", b"STORED\r\n")
    with socket.create_connection(("127.0.0.1", PORT), 20) as client:
        client.sendall(b"get " + b"key:1 " * 40 + b"\r\n")
        for width in (320, 390, 768, 1024, 1440, 1920):
            # The list of problems must fit too.
            fail_requests()
            with browser.page(width=width, height=900) as page:
                page.open(OPEN)
                is_live(page)
                page.eval("document.querySelector('details').open = true")
                for view in VIEWS:
                    show(page, view)
                    assert page.eval("document.getElementById('warnings').offsetHeight") > 0, view
                    fits(page, width, view)
                assert not page.complaints(), page.complaints()


def fits(page, width, view):
    """The page never scrolls horizontally. Wide tables do, on small screens."""
    assert page.eval("document.documentElement.scrollWidth") <= width, (width, view)
    found = "[...document.querySelectorAll('%s')].filter(e => e.offsetWidth > 0 && %s).map(e => e.textContent)"
    cut = page.eval(found % (".wide", "e.scrollWidth > e.clientWidth"))
    assert width < 1024 or not cut, (width, view, cut)
    cut = page.eval(found % ("nav, .key, .key a", "e.scrollWidth > e.clientWidth"))
    assert not cut, (width, view, cut)
    narrow = page.eval(found % ("td, tbody th", "e.offsetHeight > 5 * e.offsetWidth"))
    assert not narrow, (width, view, narrow)


def the_navigation_shows_one_section(browser):
    with browser.page() as page:
        page.open(OPEN)
        is_live(page)
        seen = []
        for view in VIEWS:
            show(page, view)
            seen += shown_tables(page)
            assert page.eval("scrollY") == 0, view
            current = "getComputedStyle(document.querySelector('nav [href=\"#%s\"]')).borderBottomColor"
            colours = {name: page.eval(current % name) for name in VIEWS}
            others = {colour for name, colour in colours.items() if name != view}
            assert len(others) == 1 and colours[view] not in others, colours
        assert len(seen) == len(set(seen)) and {"slow", "slabs", "big-keys", "cluster", "settings"} <= set(seen), seen
        # The keyboard continues at the top of a view, and not at its third table.
        page.eval("document.querySelector('nav [href=\"#memory\"]').focus()")
        page.press(*ENTER)
        page.await_true("location.hash === '#memory'")
        page.press(*TAB)
        assert page.eval("document.activeElement.closest('section').id") in ("sizes", "prefix-memory")
        # The navigation stays visible.
        page.eval("scrollTo(0, 10000)")
        assert page.eval("document.querySelector('nav').getBoundingClientRect().top") >= 0


def tables_are_sorted_by_any_column(browser):
    send(b"set small 0 0 10\r\n" + b"x" * 10 + b"\r\nset medium 0 0 2000\r\n" + b"x" * 2000 + b"\r\n", b"STORED\r\nSTORED\r\n")
    with browser.page() as page:
        page.open(OPEN)
        is_live(page)
        sizes = "(() => [...document.querySelectorAll('[data-table=slabs] tbody th')].map(c => +c.textContent))()"
        head = "document.querySelectorAll('[data-table=slabs] thead button')[%d]"
        own = page.eval(sizes)
        assert len(own) > 2 and own == sorted(own), own
        # By the largest item, the largest first: 9.1 KiB is more than 96 B.
        page.eval(head % 1 + ".click()")
        assert page.eval(sizes) == own[::-1], page.eval(sizes)
        assert page.eval(head % 1 + ".parentNode.ariaSort") == "descending"
        # An update keeps the order.
        about = page.text("#about")
        page.await_true(f"document.getElementById('about').textContent !== {json.dumps(about)}")
        assert page.eval(sizes) == own[::-1], page.eval(sizes)
        page.eval(head % 1 + ".click()")
        assert page.eval(head % 1 + ".parentNode.ariaSort") == "ascending"
        page.eval(head % 1 + ".click()")
        assert page.eval(head % 1 + ".parentNode.ariaSort") is None
        assert page.eval(sizes) == own
        # Settings are never updated, and sorted too.
        names = texts("[data-table=all-settings] tbody th")
        page.eval("document.querySelector('[data-table=all-settings] thead button').click()")
        assert page.eval(names)[0] < page.eval(names)[-1]
        assert not page.complaints(), page.complaints()


def look_up(page, key):
    page.eval(f"document.querySelector('#lookup input').value = {json.dumps(key)}")
    page.eval("document.querySelector('#lookup button').click()")


def keys_can_be_looked_up(browser):
    send(b"set page:/a?b=%20c 0 0 5\r\nvalue\r\n", b"STORED\r\n")
    with browser.page() as page:
        page.open(OPEN)
        is_live(page)
        show(page, "keys")
        look_up(page, "page:/a?b=%20c")
        cells = texts("[data-table=item] tbody tr > *")
        page.await_true(cells + ".length > 0")
        found = page.eval(cells)
        assert found[0] == "page:/a?b=%20c" and found[2].startswith("5"), found
        assert found[4] == "-" and found[6] == "no", found
        # Without a token there is no value.
        assert "token" in page.text("#key .note")
        assert page.eval("document.getElementById('value') === null")
        look_up(page, "absent")
        page.await_true("document.querySelector('#key .note').textContent === 'No item has this key.'")
        assert page.eval(cells) == []
        # A failure is a passing message, and not the result of the lookup.
        page.call("Network.setBlockedURLs", urls=["*key=*"])
        look_up(page, "absent")
        page.await_true("document.getElementById('result').textContent === 'Failed: no response.'")
        assert page.text("#found") == ""
        page.call("Network.setBlockedURLs", urls=[])
        # Keys in tables are links to their items.
        page.eval("document.querySelector('[data-table=big-keys] a.look').click()")
        page.await_true(cells + ".length > 0")
        largest = page.text("[data-table=big-keys] tbody th")
        assert page.eval(cells)[0] == largest
        # Sorting shows the last result.
        sort = "document.querySelector('[data-table=item] thead button').click()"
        page.eval(sort)
        look_up(page, "page:/a?b=%20c")
        page.await_true(f"{cells}[0] !== {json.dumps(largest)}")
        page.eval(sort)
        assert page.eval(cells)[0] == "page:/a?b=%20c"
        assert not page.complaints(), page.complaints()
    with socket.create_connection(("127.0.0.1", OTHER), 20) as client:
        login = f"{USER} secret".encode()
        client.sendall(b"set login 0 0 %d\r\n%s\r\n" % (len(login), login))
        assert client.recv(100) == b"STORED\r\n"
        value = b"\n" + MARKUP.encode() + b"\r\n2"
        client.sendall(b"set a 0 0 %d\r\n%s\r\n" % (len(value), value))
        assert client.recv(100) == b"STORED\r\n"
    with browser.page() as page:
        page.open(CLOSED.replace("://", f"://operator:{TOKEN}@"))
        is_live(page)
        look_up(page, "a")
        page.await_true("document.getElementById('value') !== null")
        assert page.text("#value") == "\n" + MARKUP + "\r\n2", page.text("#value")
        assert page.eval("document.querySelectorAll('img').length") == 0
        page.click_and_answer("[data-change=flush_all] button", accept=True)
        page.await_true("document.getElementById('found').textContent === ''")


def the_focus_follows_its_client(browser):
    with contextlib.ExitStack() as stack, browser.page() as page:
        for _ in range(2):
            client = stack.enter_context(socket.create_connection(("127.0.0.1", OTHER), 20))
            login = f"{USER} secret".encode()
            client.sendall(b"set login 0 0 %d\r\n%s\r\n" % (len(login), login))
            assert client.recv(100) == b"STORED\r\n"
        page.open(CLOSED.replace("://", f"://operator:{TOKEN}@") + "#clients")
        is_live(page)
        first = "document.querySelector('[data-client]')"
        page.eval(first + ".focus()")
        chosen = page.eval(first + ".dataset.client")
        focused = "document.activeElement.dataset.client"
        # Sorting reorders the rows as an update does. One of the two directions moves the client.
        places = set()
        for _ in range(2):
            page.eval("document.querySelector('#clients thead button').click()")
            assert page.eval(focused) == chosen
            places.add(page.eval("document.activeElement.closest('tr').rowIndex"))
        assert len(places) == 2, places
        # The other client does not inherit the focus.
        page.click_and_answer(f"[data-client='{chosen}']", accept=True)
        page.await_true(f"!document.querySelector(\"[data-client='{chosen}']\")")
        assert page.eval(focused) is None


def dark_and_light_themes_have_enough_contrast(browser):
    for dark in (False, True):
        with browser.page(dark=dark) as page:
            page.open(OPEN)
            is_live(page)
            ground = brightness(page.eval("getComputedStyle(document.body).backgroundColor"))
            assert (ground < 0.1) == dark, ground
            for selector in ("body", ".note", "#health", "#verdict", "thead th", ".tile .name", "#live"):
                assert contrast(page, selector) >= 4.5, (selector, dark)


def contrast(page, selector):
    """Contrast between the text of an element and the nearest background behind it."""
    colours = page.eval(f"""(() => {{
        let element = document.querySelector({json.dumps(selector)});
        const text = getComputedStyle(element).color;
        while (getComputedStyle(element).backgroundColor.startsWith('rgba')) element = element.parentNode;
        return [text, getComputedStyle(element).backgroundColor];
    }})()""")
    low, high = sorted(map(brightness, colours))
    return (high + 0.05) / (low + 0.05)


def brightness(colour):
    """Relative luminance of `rgb(r, g, b)`, as accessibility guidelines compute it."""
    parts = [int(part) / 255 for part in colour[4:-1].split(",")]
    linear = [p / 12.92 if p <= 0.04045 else ((p + 0.055) / 1.055) ** 2.4 for p in parts]
    return 0.2126 * linear[0] + 0.7152 * linear[1] + 0.0722 * linear[2]


def keys_and_names_are_escaped(browser):
    key = USER.encode()
    send(b"set " + key + b" 0 0 100000\r\n" + b"x" * 100000 + b"\r\n", b"STORED\r\n")
    for scripts in (True, False):
        with browser.page(scripts=scripts) as page:
            page.open(OPEN)
            if scripts:
                is_live(page)
            found = page.eval("document.querySelector('[data-table=settings]').textContent")
            assert MARKUP in found, found
            found = page.text("[data-table=big-keys] tbody th")
            assert found == USER, found
            keys = texts("[data-table=slow] tbody td.key")
            page.await_true(f"{keys}.includes({json.dumps(found)})")
            assert page.eval("document.querySelectorAll('img').length") == 0
            assert "owned" not in page.eval("document.title")
            assert not page.complaints(), page.complaints()


def the_header_shows_the_verdict(page):
    """Checks the title and the header's colour in the light theme, and returns the severity."""
    severity, verdict, title, colour = page.eval("""[
        document.getElementById('verdict').dataset.severity, document.getElementById('verdict').textContent,
        document.title, getComputedStyle(document.querySelector('header')).backgroundColor]""")
    name = page.text("#host") + " - larder"
    assert title == (name if severity in ("fine", "note") else f"{verdict} - {name}"), title
    assert colour == HEADER_COLOURS[severity], (severity, colour)
    return severity


def an_outage_colours_an_open_page(browser):
    tile = "document.querySelector('[data-tile=%s]').dataset.severity"
    with browser.page() as page:
        page.open(OPEN)
        is_live(page)
        assert page.eval(tile % "errors") == "fine"

        def is_marked():
            fail_requests()
            return page.eval(tile % "errors") != "fine"

        page.wait(is_marked, "a mark on the errors tile")
        assert the_header_shows_the_verdict(page) in ("warning", "critical")
        assert page.text("[data-tile=errors] em").endswith(("warning", "critical"))
        assert page.eval(tile % "items") == "fine"
        assert "failures" in page.eval(texts("#warnings td:last-child"))
        assert all(page.eval(texts("#warnings td:nth-child(4)"))), "every problem has a fix"
        assert not page.complaints(), page.complaints()
    for settings in ({"scripts": False}, {"dark": True, "width": 390}):
        with browser.page(**settings) as page:
            page.open(OPEN)
            assert page.eval("document.title").startswith(("\u25b2", "\u2715")), page.eval("document.title")
            top = "document.querySelector('%s').getBoundingClientRect().top"
            assert 0 < page.eval(top % "#warnings") < page.eval(top % "#signals")
            for selector in ("#verdict", "#about", "nav a", "#warnings tbody th", "[data-tile=errors] em"):
                assert contrast(page, selector) >= 4.5, (selector, settings)


def a_lost_daemon_is_shown_until_it_answers(browser):
    with browser.page() as page:
        page.open(OPEN)
        is_live(page)
        name = page.text("#host") + " - larder"
        head = "getComputedStyle(document.querySelector('header')).backgroundColor"
        fades = "getComputedStyle(document.querySelector('main')).opacity < 0.5"

        def is_lost():
            page.await_true("document.body.className === 'lost'")
            live = page.text("#live")
            assert live.startswith("No response since ") and live[18:26].count(":") == 2, live
            assert page.eval("document.title") == f"No response - {name}"
            red, green, blue = (int(part) for part in page.eval(head)[4:-1].split(","))
            assert red > 150 and green < 60 and blue < 60, page.eval(head)
            assert page.eval(fades)
            # The state of before is not shown as the state of now.
            assert page.eval("document.getElementById('health').offsetWidth") == 0
            assert page.eval("document.getElementById('verdict').offsetWidth") == 0

        def is_back():
            is_live(page)
            assert page.text("#live") == "" and not page.eval(fades)
            # The pause can itself be a problem, so the header may differ from before.
            the_header_shows_the_verdict(page)

        segments = "document.querySelector('#requests-plot path.one').getAttribute('d').split('M').length"
        before = page.eval(segments)
        os.kill(PID, signal.SIGSTOP)
        try:
            is_lost()
        finally:
            os.kill(PID, signal.SIGCONT)
        is_back()
        # The stop interrupts the line.
        page.await_true(f"{segments} > {before}")
        network = {"latency": 0, "downloadThroughput": -1, "uploadThroughput": -1}
        page.call("Network.emulateNetworkConditions", offline=True, **network)
        is_lost()
        page.call("Network.emulateNetworkConditions", offline=False, **network)
        is_back()


def the_token_is_required(browser):
    with browser.page() as page:
        page.open(CLOSED)
        assert page.eval("document.querySelectorAll('table').length") == 0
    with browser.page() as page:
        page.open(CLOSED.replace("://", f"://operator:{TOKEN}@"))
        is_live(page)
        assert page.text("#health") == "ready"
        # No client has sent a request yet.
        assert page.text("#slow .empty") == "No slow requests."
        assert page.eval("document.querySelector('#slow table') === null")


@contextlib.contextmanager
def own_server(page, *flags):
    """Runs a server on the free ports."""
    port, admin_port = FREE
    command = [WORDS["larderd"], "-l", "127.0.0.1", "-p", port, "-t1", "-m8", "--admin", admin_port, *flags]
    if os.geteuid() == 0:
        command += ["-u", "root"]

    def is_listening():
        assert server.poll() is None, command
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", int(admin_port))) == 0

    with subprocess.Popen(command, env={}) as server:
        try:
            page.wait(is_listening, "the server")
            yield server
        finally:
            server.kill()


def an_open_page_follows_a_new_pair_and_a_new_token(browser):
    port, admin_port = FREE
    with browser.page() as page, tempfile.TemporaryDirectory() as directory, socket.socket() as peer:

        def enter(token):
            page.await_true("document.getElementById('live').textContent.startsWith('Token required since ')")
            assert "Reload the page" in page.text("#live") and "systemctl" not in page.text("#live")
            page.reload_with_password(token)
            is_live(page)
            assert not page.eval("document.getElementById('changes').hidden")

        with own_server(page):
            page.open(f"http://127.0.0.1:{admin_port}/")
            is_live(page)
        # The peer never listens.
        peer.bind(("127.0.0.2", 0))
        with own_server(page, f"--pair=127.0.0.1:{port},127.0.0.2:{peer.getsockname()[1]}", "--advertise=127.0.0.1"):
            page.await_true("document.getElementById('pair')?.innerText.includes('primary')")
            is_live(page)
        page.hold_password_dialogs()
        file = pathlib.Path(directory, "token")
        file.write_text(TOKEN)
        with own_server(page, f"--admin-token-file={file}") as server:
            enter(TOKEN)
            file.write_text(TOKEN + "-2")
            server.send_signal(signal.SIGHUP)
            enter(TOKEN + "-2")
        # Only the reloads have asked. The timeout of the script's requests would close their dialogs.
        assert len(page.events("Fetch.authRequired")) == 2
        # A form that is submitted meanwhile fails briefly, and disappears once the server has no token.
        file.write_text(TOKEN + "-3")
        with own_server(page, f"--admin-token-file={file}"):
            page.eval("document.querySelector('[data-change=verbosity] button').click()")
            page.await_true("document.getElementById('result').textContent === 'Failed: token required.'")
        with own_server(page):
            page.await_true("document.getElementById('changes').hidden")


def shows_link_to_changes(page):
    """Whether the link "Change the limit now" would be visible in a fix."""
    link = "Object.assign(document.createElement('a'), {href: '#changes'})"
    return page.eval(f"document.getElementById('main').appendChild({link}).checkVisibility()")


def changes_are_offered_only_with_the_token(browser):
    with browser.page() as page:
        page.open(OPEN)
        is_live(page)
        assert page.eval("document.getElementById('changes').hidden")
        assert not shows_link_to_changes(page)
    with browser.page() as page:
        page.open(CLOSED.replace("://", f"://operator:{TOKEN}@"))
        is_live(page)
        # Advice links to it.
        assert shows_link_to_changes(page)
        page.eval("location.hash = '#changes'")
        page.await_true("document.querySelector('[name=megabytes]').offsetWidth > 0")
        assert page.eval("document.querySelector('[name=megabytes]').value") == "64"
        page.eval("document.querySelector('[name=megabytes]').value = 48")
        limit = "[data-change=cache_memlimit] button"
        question = "Lower the memory limit from 64 MiB to 48 MiB? This can evict items."
        assert page.click_and_answer(limit, accept=False) == question
        assert page.text("#result") == ""
        page.click_and_answer(limit, accept=True)
        page.await_true("document.getElementById('result').textContent === 'Done: the memory limit is 48 MiB.'")
        page.await_true("document.querySelector('[data-tile=memory] .note').textContent.startsWith('of 48')")
        changed = "[...document.querySelectorAll('[data-table=%s] tr')].some(row => /^memory-limit\\D*48/.test(row.textContent))"
        page.await_true(changed % "settings")
        page.await_true(changed % "all-settings")
        # The field follows a change from elsewhere, and a higher limit needs no confirmation.
        page.eval("fetch(location.origin + '/api/v1/cache_memlimit?megabytes=40', {method: 'POST'})")
        page.await_true("document.querySelector('[name=megabytes]').value === '40'")
        page.eval("document.querySelector('[name=megabytes]').value = 44")
        page.eval(f"document.querySelector('{limit}').click()")
        page.await_true("document.getElementById('result').textContent === 'Done: the memory limit is 44 MiB.'")
        # Flushing asks first.
        flush = "[data-change=flush_all] button"
        assert page.click_and_answer(flush, accept=False) == "Delete all items?"
        assert "flushed" not in page.text("#result")
        page.click_and_answer(flush, accept=True)
        page.await_true("document.getElementById('result').textContent === 'Done: 0 items were flushed.'")
        # Closing a client too. Its user name is escaped.
        with socket.create_connection(("127.0.0.1", OTHER), 20) as client:
            login = f"{USER} secret".encode()
            client.sendall(b"set login 0 0 %d\r\n%s\r\n" % (len(login), login))
            assert client.recv(100) == b"STORED\r\n"
            page.open(CLOSED.replace("://", f"://operator:{TOKEN}@"))
            page.await_true("document.querySelector('[data-client]')?.disabled === false")
            assert page.text("[data-table=clients] tbody td:nth-child(3)") == USER
            users = texts("[data-table=slow] tbody td:nth-child(10)")
            page.await_true(f"{users}.includes({json.dumps(USER)})")
            assert page.eval("document.querySelectorAll('img').length") == 0
            question = page.click_and_answer("[data-client]", accept=True)
            assert question.startswith("Close client ") and "127.0.0.1:" in question, question
            assert client.recv(100) == b"", "it is closed"
            page.await_true("document.querySelectorAll('[data-table=clients] tbody tr').length === 0")
            assert page.text("#clients .empty") == "No client is connected."
        assert not page.complaints(), page.complaints()


def a_prefix_is_deleted_as_it_was_typed(browser):
    prefixes = {"a b": b"a b", "a+b": b"a+b", "%41&\u00e9": "%41&\u00e9".encode(), "base64:+/8=": b"\xfb\xff"}
    keys = {typed: base64.b64encode(prefix + b":1") for typed, prefix in prefixes.items()}
    with socket.create_connection(("127.0.0.1", OTHER), 20) as client, browser.page() as page:

        def ask(request):
            client.sendall(request)
            return client.recv(100)

        login = f"{USER} secret".encode()
        assert ask(b"set login 0 0 %d\r\n%s\r\n" % (len(login), login)) == b"STORED\r\n"
        for key in keys.values():
            assert ask(b"ms %s 1 b\r\nx\r\n" % key) == b"HD\r\n"
        page.open(CLOSED.replace("://", f"://operator:{TOKEN}@"))
        is_live(page)
        for typed in prefixes:
            page.eval(f"document.querySelector('[name=prefix]').value = {json.dumps(typed)}")
            question = page.click_and_answer("[data-change=flush_prefix] button", accept=True)
            assert question == f'Delete all items whose keys begin with "{typed}"?', question
            shown = f'"{typed}"' if " " in typed else typed
            done = json.dumps(f"Done: the items of {shown} were flushed.")
            page.await_true(f"document.getElementById('result').textContent === {done}")
            assert ask(b"mg %s b\r\n" % keys.pop(typed)) == b"EN\r\n", typed
            assert all(ask(b"mg %s b\r\n" % key) == b"HD\r\n" for key in keys.values()), typed
        assert not page.complaints(), page.complaints()


def the_page_works_over_tls(browser):
    url = SECURE.replace("://", f"://operator:{TOKEN}@")
    with browser.page() as page:
        # The browser refuses the unknown authority.
        result = page.call("Page.navigate", url=url)
        assert result.get("errorText", "").startswith("net::ERR_CERT"), result
    with browser.page() as page:
        page.call("Security.setIgnoreCertificateErrors", ignore=True)
        page.open(url)
        is_live(page)
        assert page.eval("location.protocol") == "https:"
        assert page.text("#health") == "ready"
        page.await_true("document.querySelector('#requests-plot path.one').getAttribute('d').includes('L')")
        # The server accepts its own https origin.
        page.eval("document.querySelector('[name=megabytes]').value = 48")
        limit = "[data-change=cache_memlimit] button"
        question = "Lower the memory limit from 64 MiB to 48 MiB? This can evict items."
        assert page.click_and_answer(limit, accept=False) == question
        assert page.text("#result") == ""
        page.click_and_answer(limit, accept=True)
        page.await_true("document.getElementById('result').textContent === 'Done: the memory limit is 48 MiB.'")
        assert not page.complaints(), page.complaints()


def a_column_can_disappear_while_the_table_is_sorted_by_it(browser):
    with browser.page() as page:
        page.open(OPEN)
        is_live(page)
        show(page, "memory")
        head = "document.querySelector('[data-table=slabs] [data-figure=age]')"
        page.eval(head + ".firstChild.click()")
        assert page.eval(head + ".ariaSort") == "descending"
        # Without items, no class has an age.
        send(b"flush_all\r\n", b"OK\r\n")
        page.await_true(head + " === null")
        about = page.text("#about")
        page.await_true(f"document.getElementById('about').textContent !== {json.dumps(about)}")
        is_live(page)
        store(1)
        page.await_true(head + "?.ariaSort === 'descending'")
        assert not page.complaints(), page.complaints()


CASES = [
    without_scripts_the_page_has_tables,
    with_scripts_the_page_is_updated,
    all_controls_can_be_reached_by_keyboard,
    the_chart_has_latency_and_events,
    the_navigation_shows_one_section,
    tables_are_sorted_by_any_column,
    dark_and_light_themes_have_enough_contrast,
    keys_and_names_are_escaped,
    a_lost_daemon_is_shown_until_it_answers,
    the_token_is_required,
    changes_are_offered_only_with_the_token,
    a_prefix_is_deleted_as_it_was_typed,
    keys_can_be_looked_up,
    the_focus_follows_its_client,
    an_open_page_follows_a_new_pair_and_a_new_token,
    the_page_works_over_tls,
    a_new_server_fills_its_charts,
    # From here on, the first server has a problem.
    an_outage_colours_an_open_page,
    every_section_fits_every_screen,
    a_column_can_disappear_while_the_table_is_sorted_by_it,
]

if __name__ == "__main__":
    store(3)
    with Browser() as chromium:
        for case in CASES:
            case(chromium)
            print(f"passed: {case.__name__}", flush=True)
        if "keep" in WORDS:
            with chromium.page(width=1280, height=1000) as picture:
                picture.open(OPEN)
                is_live(picture)
                picture.screenshot(WORDS["keep"])
    print(f"passed: all {len(CASES)} cases")
