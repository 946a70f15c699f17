"""Browser tests of deletes on the status page: which nodes and which items they cover. Arguments:

`single=URL`       page of a single server that samples every request, with the token in the URL
`port=PORT`        its cache port
`cluster=URL`      page of the first node of a cluster, with the token in the URL
`nodes=PORT,...`   cache ports of its three nodes
`larder=FILE`      the client

If `LARDER_TEST_SCREENSHOTS` names a directory, the cases write screenshots there.
"""

import base64
import json
import os
import shlex
import socket
import subprocess
import sys

from browser import Browser

WORDS = dict(word.partition("=")[::2] for word in sys.argv[1:])
SINGLE, PORT, CLUSTER = WORDS["single"], int(WORDS["port"]), WORDS["cluster"]
NODES = [int(port) for port in WORDS["nodes"].split(",")]
NOTICE = f"This covers only this node. For all 3 nodes, run: larder -s 127.0.0.1:{NODES[0]} --cluster "


def ask(port, template, keys):
    """Sends a meta command for each key, and returns the line of each reply."""
    with socket.create_connection(("127.0.0.1", port), 60) as client:
        client.sendall(b"".join(template % base64.b64encode(key) for key in keys))
        replies = client.makefile("rb")
        return [replies.readline().strip() for _ in keys]


def store(port, keys):
    assert set(ask(port, b"ms %s 1 b\r\nx\r\n", keys)) == {b"HD"}


def present(port, keys):
    return [key for key, reply in zip(keys, ask(port, b"mg %s b\r\n", keys), strict=True) if reply == b"HD"]


def open_view(page, url, view):
    page.open("about:blank")
    page.open(f"{url}#{view}")
    page.await_true("document.body.className === 'live'")


def submit(page, action):
    """Confirms a form, and returns its question and its result."""
    page.eval("document.getElementById('result').textContent = ''")
    question = page.click_and_answer(f"[data-change={action}] button", accept=True)
    page.await_true("document.getElementById('result').textContent !== ''")
    return question, page.text("#result")


def delete_prefix(page, text):
    page.eval(f"document.querySelector('[name=prefix]').value = {json.dumps(text)}")
    return submit(page, "flush_prefix")


def look_up(page, key):
    page.eval("document.getElementById('found').replaceChildren()")
    page.eval(f"document.querySelector('#lookup input').value = {json.dumps(key)}")
    page.eval("document.querySelector('#lookup button').click()")
    page.await_true("document.querySelector('#found .note') !== null")
    return page.text("#found .note")


def copied_names(page, table):
    """The first cell of each row, as a user who selects it gets it."""
    cells = f"[...document.querySelectorAll('[data-table={table}] tbody th')]"
    return page.eval(cells + ".map(cell => (getSelection().selectAllChildren(cell), getSelection().toString()))")


def photograph(page, name):
    if folder := os.environ.get("LARDER_TEST_SCREENSHOTS"):
        page.eval("getSelection().empty()")
        page.screenshot(f"{folder}/{name}.png")


def a_delete_in_a_cluster_names_the_command_for_all_nodes(page):
    keys = [b"user:42:%d" % number for number in range(9)]
    for index, port in enumerate(NODES):
        store(port, [*keys[index::3], b"user:421:0"])

    def left():
        return [len(present(port, keys)) for port in NODES]

    open_view(page, CLUSTER, "settings")
    forms = page.eval("[...document.querySelectorAll('#changes form')].map(form => form.innerText)")
    assert len(forms) == 4 and all(NOTICE in form for form in forms), forms
    question, result = delete_prefix(page, "user:42:")
    assert question.endswith(f'"user:42:"?\n\n{NOTICE}flush --prefix PREFIX'), question
    assert result == f"Done on this node: the items of user:42: were flushed. {NOTICE}flush --prefix user:42:", result
    photograph(page, "cluster-delete")
    assert left() == [0, 3, 3]
    _, again = delete_prefix(page, "user:42:")
    assert again.startswith(f"Nothing to delete on this node: no key begins with user:42:. {NOTICE}"), again

    open_view(page, CLUSTER, "keys")
    assert NOTICE in page.eval("document.getElementById('key').innerText")
    found = look_up(page, "user:42:1")
    assert found == f"No item on this node has this key. {NOTICE}--placement CLIENT inspect user:42:1", found
    photograph(page, "cluster-lookup")

    command = shlex.split(result.partition("run: larder ")[2])
    subprocess.run([WORDS["larder"], *command], check=True, env={})
    assert left() == [0, 0, 0]

    open_view(page, CLUSTER, "settings")
    question, result = submit(page, "flush_all")
    assert question == f"Delete all items?\n\n{NOTICE}flush", question
    assert result.startswith("Done on this node: ") and result.endswith(f"{NOTICE}flush"), result
    assert [len(present(port, [b"user:421:0"])) for port in NODES] == [0, 1, 1]


def a_copied_prefix_deletes_the_items_of_its_row(page):
    prefixes = [b"big one:", b"big ones:", b"user:", b"users:", b" user:", b"big  one:", b"big\xc2\xa0one:"]
    prefixes += [b"\xff:", b"\xff\xff:", b":", b"base64:"]
    for table, view in (("prefix-memory", "memory"), ("hot-prefixes", "keys")):
        rows = {prefix: [prefix + b"%d" % number for number in range(5)] for prefix in prefixes}
        keys = [b"user", b"big one", *(key for row in rows.values() for key in row)]
        store(PORT, keys)
        open_view(page, SINGLE, view)
        names = copied_names(page, table)
        assert {"big one:", "big ones:", "user:", ":"} <= set(names), names
        assert ("(no prefix)" in names) == (table == "prefix-memory"), names
        page.eval(f"document.getElementById('{table}').scrollIntoView({{block: 'center'}})")
        photograph(page, table)
        open_view(page, SINGLE, "settings")
        assert "only this node" not in page.eval("document.body.innerText")
        for name in names:
            question, result = delete_prefix(page, name)
            assert question == f'Delete all items whose keys begin with "{name}"?', question
            left = present(PORT, keys)
            deleted = [key for key in keys if key not in left]
            keys = left
            if name == "(no prefix)":
                assert not deleted and result == 'Nothing to delete: no key begins with "(no prefix)".', result
                continue
            assert result.startswith("Done: ") and name in result, result
            assert deleted == rows.pop(deleted[0][:-1]), (name, deleted)
        assert not rows and keys == [b"user", b"big one"], (rows, keys)
    open_view(page, SINGLE, "overview")
    page.await_true("/flush_prefix .* on the dashboard/.test(document.getElementById('events').textContent)")


def a_key_with_a_space_is_readable_and_leads_to_its_item(page):
    store(PORT, [b"big one:1", b"big one:1 "])
    open_view(page, SINGLE, "keys")
    names = copied_names(page, "big-keys")
    for name in ("big one:1", "base64:YmlnIG9uZToxIA=="):
        assert name in names, names
        look_up(page, name)
        assert copied_names(page, "item") == [name]


def a_form_explains_a_mistake_in_its_own_words(page):
    open_view(page, SINGLE, "settings")
    assert delete_prefix(page, "x" * 251)[1] == "Failed: a prefix has 1 to 250 bytes."
    assert delete_prefix(page, "user:*")[1] == "Failed: write the prefix without the star, which is not a wildcard."
    page.eval("document.querySelector('[name=megabytes]').value = '1e1'")
    assert submit(page, "cache_memlimit")[1] == "Failed: the memory limit must be a whole number of MiB."


CASES = [
    a_delete_in_a_cluster_names_the_command_for_all_nodes,
    a_copied_prefix_deletes_the_items_of_its_row,
    a_key_with_a_space_is_readable_and_leads_to_its_item,
    a_form_explains_a_mistake_in_its_own_words,
]

if __name__ == "__main__":
    with Browser() as chromium, chromium.page() as tab:
        for case in CASES:
            case(tab)
            print(f"passed: {case.__name__}", flush=True)
    print(f"passed: all {len(CASES)} cases")
