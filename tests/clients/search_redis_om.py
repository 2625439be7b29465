"""Hash and JSON models of Redis OM: each query finds exactly the acknowledged objects."""

import struct

import run
from redis_om import EmbeddedJsonModel, Field, HashModel, JsonModel, KNNExpression, Migrator, VectorFieldOptions
from search_run import DIMENSIONS, expect, insist, names, rounds

redis = run.client(decode_responses=True)
VECTORS = VectorFieldOptions.flat(VectorFieldOptions.TYPE.FLOAT32, DIMENSIONS, VectorFieldOptions.DISTANCE_METRIC.L2)


class Product(HashModel, index=True):
    color: str = Field(index=True)
    price: int = Field(index=True, sortable=True)
    text: str = Field(index=True, full_text_search=True)

    class Meta:
        database = redis


class Cover(EmbeddedJsonModel, index=True):
    color: str = Field(index=True)

    # Even an embedded model connects, to check for the JSON commands.
    class Meta:
        embedded = True
        database = redis


class Book(JsonModel, index=True):
    color: str = Field(index=True)
    price: int = Field(index=True, sortable=True)
    text: str = Field(index=True, full_text_search=True)
    words: list[str] = Field(index=True)
    cover: Cover
    vector: list[float] = Field([], vector_options=VECTORS)
    distance: float | None = None

    class Meta:
        database = redis


def put(item):
    fields = {"pk": item.name, "color": item.color, "price": item.price, "text": item.text}
    Product(**fields).save()
    Book(**fields, words=item.text.split(), cover=Cover(color=item.color), vector=item.vector).save()


def delete(item):
    Product.delete(item.name)
    Book.delete(item.name)


def keys(objects):
    return [found.pk for found in objects]


def check_fields(model, new, items):
    def finds(condition, matches):
        expect(lambda: keys(model.find(condition).sort_by("price").all()), names(filter(matches, items)))

    finds(model.color == new.color, lambda item: item.color == new.color)
    finds(model.color != "black", lambda item: item.color != "black")
    finds((model.price < 0) | (model.price >= new.price), lambda item: item.price < 0 or item == new)
    finds((model.color == "red") & (model.price > 4), lambda item: item.color == "red" and item.price > 4)
    finds(model.text % "sleep", lambda item: "sleeping" in item.text)

    expect(lambda: model.find().count(), len(items))
    expect(lambda: keys(model.find().sort_by("-price").page(offset=2, limit=5)), names(items[::-1][2:7]))
    expect(lambda: keys(model.find().sort_by("price").all(batch_size=7)), names(items))
    expect(lambda: model.find(model.price == new.price).first().text, new.text)


def check_documents(new, items):
    def nearest(*conditions):
        knn = KNNExpression(3, Book.vector, Book.distance, struct.pack(f"<{DIMENSIONS}f", *new.vector))
        return keys(Book.find(*conditions, knn=knn).all())

    animal = new.text.split()[1]
    with_animal = [item for item in items if animal in item.text]
    expect(lambda: keys(Book.find(Book.words << [animal]).sort_by("price").all()), names(with_animal))

    black = [item for item in items if item.color == "black"]
    expect(lambda: keys(Book.find(Book.cover.color == "black").sort_by("price").all()), names(black))

    by_distance = sorted(items, key=lambda item: item.distance(new.vector))
    expect(nearest, names(by_distance[:3]))
    expect(lambda: nearest(Book.color == "black"), names(item for item in by_distance if item in black)[:3])


insist(lambda: Migrator(conn=redis).run())
for new, items in rounds(put, delete):
    check_fields(Product, new, items)
    check_fields(Book, new, items)
    check_documents(new, items)
