"""Writes values as web applications cache them, for `make compare`: an archive of `larder dump` for each kind.

usage: values.py FOLDER

Django makes the models and the HTML. Names and sentences are those of the documentation in Python's own library.
Values above 3 KiB go to FOLDER/large.
"""

import ast
import datetime
import decimal
import json
import math
import pickle
import random
import re
import sys
import sysconfig
import zlib
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TypeVar

import django
from django.conf import settings
from django.db import models
from django.template import Context, Engine
from django.utils.text import slugify

VALUE_COUNT = 10_000
LARGE_VALUE_COUNT = 600

# Rows from which the large values of a kind are drawn.
ROW_COUNT = 4000

Record = dict[str, object]
Row = TypeVar("Row")

settings.configure(USE_TZ=True)
django.setup()


class Product(models.Model):
    name = models.CharField(max_length=100)
    slug = models.SlugField()
    summary = models.TextField()
    category = models.CharField(max_length=50)
    price = models.DecimalField(max_digits=8, decimal_places=2)
    stock = models.IntegerField()
    is_active = models.BooleanField()
    updated_at = models.DateTimeField()

    class Meta:
        app_label = "shop"


CARDS = Engine().from_string("""{% for product in products %}<div class="col-sm-6 col-lg-4" id="product-{{ product.id }}">
  <h2 class="h5"><a class="stretched-link" href="/{{ product.category }}/{{ product.slug }}/">{{ product.name }}</a></h2>
  <p class="text-body-secondary">{{ product.summary }}</p>
  <p class="hstack gap-3"><b class="fs-4">${{ product.price }}</b>
    <span class="ms-auto text-success">{{ product.stock }} available</span></p>
  <small>Updated on <time datetime="{{ product.updated_at|date:"c" }}">{{ product.updated_at|date:"F j, Y" }}</time></small>
</div>{% endfor %}""")


def read_descriptions() -> list[tuple[str, str, str]]:
    """Module, name and first sentence of each documented function."""
    found = []
    library = Path(sysconfig.get_path("stdlib"))
    for path in sorted([*library.glob("*.py"), *library.glob("[a-k]*/*.py")]):
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.FunctionDef | ast.ClassDef) and (text := ast.get_docstring(node)):
                sentence = re.split(r"\.\s", " ".join(text.split()))[0][:120]
                found.append((path.stem, node.name.replace("_", " ").strip(), sentence))
    return found


DESCRIPTIONS = read_descriptions()
RANDOM = random.Random(1)


def product() -> Record:
    category, name, summary = RANDOM.choice(DESCRIPTIONS)
    return {
        "id": RANDOM.randrange(1_000_000),
        "name": name,
        "slug": slugify(name),
        "summary": summary,
        "category": category,
        "price": decimal.Decimal(RANDOM.randrange(100_000)) / 100,
        "stock": RANDOM.randrange(500),
        "is_active": RANDOM.random() < 0.9,
        "updated_at": datetime.datetime.fromtimestamp(RANDOM.uniform(1.6e9, 1.8e9), datetime.UTC),
    }


def model() -> object:
    fields = product()
    return Product.from_db("default", list(fields), list(fields.values()))


def django_model() -> bytes:
    return pickle.dumps(model(), pickle.HIGHEST_PROTOCOL)


def php_object() -> bytes:
    """A post as the object cache of WordPress has it: a row of wp_posts, in the format of PHP's serialize()."""
    fields = product()
    date = f"{fields['updated_at']:%Y-%m-%d %H:%M:%S}"
    row = {
        "ID": fields["id"],
        "post_author": RANDOM.randrange(40),
        "post_date": date,
        "post_date_gmt": date,
        "post_content": f"<!-- wp:paragraph -->\n<p>{fields['summary']}</p>\n<!-- /wp:paragraph -->",
        "post_title": fields["name"],
        "post_status": RANDOM.choice(["publish", "publish", "inherit", "draft"]),
        "comment_status": RANDOM.choice(["open", "closed"]),
        "post_name": fields["slug"],
        "post_modified": date,
        "post_parent": 0,
        "guid": f"https://example.org/?p={fields['id']}",
        "post_type": RANDOM.choice(["post", "page", "attachment"]),
        "comment_count": RANDOM.randrange(30),
    }
    strings = (str(part).encode() for pair in row.items() for part in pair)
    return b'O:8:"stdClass":%d:{%s}' % (len(row), b"".join(b's:%d:"%s";' % (len(text), text) for text in strings))


def html(count: int) -> bytes:
    return str(CARDS.render(Context({"products": [product() for _ in range(count)]}))).encode()


def section() -> bytes:
    """A card and a paragraph, because a whole page has more prose than a fragment."""
    return html(1) + f"<p>{product()['summary']}. {product()['summary']}.</p>".encode()


def json_record() -> bytes:
    return json.dumps(product(), default=str).encode()


def json_list() -> bytes:
    results = [product() for _ in range(RANDOM.randint(2, 10))]
    return json.dumps({"count": len(results), "next": None, "results": results}, default=str).encode()


KINDS: dict[str, Callable[[], bytes]] = {
    "Django models": django_model,
    "WordPress objects": php_object,
    "HTML fragments": lambda: html(1),
    "JSON records": json_record,
    "JSON lists": json_list,
    "compressed by the client": lambda: zlib.compress(html(2)),
}


def large_values(rows: list[Row], serialize: Callable[[list[Row]], bytes]) -> Iterable[bytes]:
    """Lists of rows. Their sizes are log-normal around 12 KB, without those below 4 KB or above 500 KB."""
    row_size = len(serialize(rows)) / len(rows)
    for _ in range(LARGE_VALUE_COUNT):
        size = 0.0
        while not 4000 < size < 500_000:
            size = RANDOM.lognormvariate(math.log(12_000), 1.1)
        yield serialize(RANDOM.sample(rows, math.ceil(size / row_size)))


def write_archive(path: Path, values: Iterable[bytes]) -> None:
    records = (b"ms %d %d\r\n%s\r\n" % (key, len(value), value) for key, value in enumerate(values))
    path.write_bytes(b"".join(records) + b"mn\r\n")


def main(folder: Path) -> None:
    for name, make in KINDS.items():
        write_archive(folder / f"{name}.dump", (make() for _ in range(VALUE_COUNT)))
    write_large(folder / "large")


def write_large(folder: Path) -> None:
    folder.mkdir(exist_ok=True)
    rows = range(ROW_COUNT)
    kinds = {
        "pages": large_values([section() for _ in rows], b"\n".join),
        "API responses": large_values([json_record() for _ in rows], lambda records: b'{"results": [%s]}' % b", ".join(records)),
        "querysets": large_values([model() for _ in rows], pickle.dumps),
    }
    for name, values in kinds.items():
        write_archive(folder / f"{name}.dump", values)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
