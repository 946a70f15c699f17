"""Writes values as web applications cache them, for `make compare`: an archive of `larder dump` for each kind.

usage: values.py FOLDER

Django makes the models and the HTML. Names and sentences are those of the documentation in Python's own library.
"""

import ast
import datetime
import decimal
import json
import pickle
import random
import re
import sys
import sysconfig
import zlib
from collections.abc import Callable
from pathlib import Path

import django
from django.conf import settings
from django.db import models
from django.template import Context, Engine
from django.utils.text import slugify

VALUE_COUNT = 10_000

Record = dict[str, object]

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


def django_model() -> bytes:
    fields = product()
    return pickle.dumps(Product.from_db("default", list(fields), list(fields.values())), pickle.HIGHEST_PROTOCOL)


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


def main(folder: Path) -> None:
    for name, make in KINDS.items():
        values = (make() for _ in range(VALUE_COUNT))
        records = (b"ms %d %d\r\n%s\r\n" % (key, len(value), value) for key, value in enumerate(values))
        (folder / f"{name}.dump").write_bytes(b"".join(records) + b"mn\r\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
