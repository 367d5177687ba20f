"""The build hook that generates `warren_sdk/api.py` from `../openapi.json`.

It handles only the subset of OpenAPI that the gateway emits, and fails on anything else. General-purpose generators
return errors as values and reject enum values that a newer gateway adds.
"""

import json
import keyword
import re
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

Json = dict[str, Any]

SCALARS = {"string": "str", "integer": "int", "number": "float", "boolean": "bool"}
# Arrays that describe a page, and are not its items.
PAGE_SUMMARIES = {"counts", "unreachable"}
HEADER = '''"""Generated from openapi.json by generate.py. Do not edit."""

from __future__ import annotations

import builtins
from collections.abc import Iterator
from typing import Literal, NotRequired, TypedDict, cast

from ._transport import Transport, encode_segment
'''


class GenerateApi(BuildHookInterface):  # type: ignore[type-arg]
    def initialize(self, version: str, build_data: Json) -> None:
        root = Path(self.root)
        # A source distribution contains the generated module instead of the document.
        if not (root / "PKG-INFO").exists():
            document = json.loads((root.parent / "openapi.json").read_text("utf-8"))
            (root / "warren_sdk/api.py").write_text(render_module(document), "utf-8")


def render_module(document: Json) -> str:
    schemas = document["components"]["schemas"]
    services: dict[str, list[str]] = {}
    for path, operations in document["paths"].items():
        for verb, operation in operations.items():
            services.setdefault(operation["tags"][0], []).extend(render_methods(path, verb, operation, schemas))
    descriptions = {tag["name"]: tag["description"] for tag in document["tags"]}
    constructor = "    def __init__(self, transport: Transport) -> None:\n"
    parts = [HEADER, *(render_schema(name, schema) for name, schema in schemas.items())]
    for tag, methods in services.items():
        head = f"class {tag}Api:\n{docstring(descriptions[tag], 1)}\n{constructor}        self._transport = transport\n"
        parts.append("\n".join([head, *methods]))
    attributes = "".join(f"        self.{snake_case(tag)} = {tag}Api(transport)\n" for tag in services)
    return "\n\n".join([*parts, f"class Api:\n{constructor}{attributes}"])


def render_schema(name: str, schema: Json) -> str:
    if "enum" in schema:
        return f"{name} = {type_of(schema)}\n{docstring(schema['description'], 0)}"
    properties = schema["properties"]
    types = {
        field: type_of(value) if field in schema.get("required", []) else f"NotRequired[{type_of(value)}]"
        for field, value in properties.items()
    }
    if any(map(keyword.iskeyword, types)):
        return f"{name} = TypedDict({name!r}, {types!r})\n"
    fields = "".join(f"    {field}: {types[field]}\n{docstring(properties[field]['description'], 1)}" for field in types)
    return f"class {name}(TypedDict):\n{docstring(schema.get('description', name), 1)}\n{fields}"


def render_methods(path: str, verb: str, operation: Json, schemas: Json) -> list[str]:
    """Returns an operation's method, followed by one that iterates over all pages if it is a paginated list."""
    name = snake_case(operation["operationId"][len(operation["tags"][0]) :])
    parameters = {p["name"]: {**p["schema"], **p} for p in operation["parameters"] if p["in"] != "header"}
    body = operation.get("requestBody", {}).get("content", {}).get("application/json", {}).get("schema", {})
    parameters |= body.get("properties", {})
    positional = re.findall(r"{(\w+)}", path)
    named = [field for field in parameters if field not in positional]
    url = "f" + repr(re.sub(r"{(\w+)}", r"{encode_segment(\1)}", path))
    success = next(response for status, response in operation["responses"].items() if status != "default")
    result = type_of(success["content"]["application/json"]["schema"]) if "content" in success else "None"

    def render(name: str, named: list[str], extra: list[str], returns: str, summary: str, call: str) -> str:
        keywords = [
            f"{field}: {type_of(parameters[field])}" + ("" if field in body.get("required", []) else " | None = None")
            for field in named
        ] + extra
        signature = ["self", *(f"{field}: str" for field in positional), *(["*", *keywords] if keywords else [])]
        arguments = "".join(f"\n    {field}: {parameters[field]['description']}" for field in positional + named)
        text = f"{summary}.\n\n{operation['description']}" + (f"\n\nArgs:{arguments}" if arguments else "")
        call = call.replace("FIELDS", "{" + ", ".join(f"{field!r}: {field}" for field in named) + "}")
        return f"    def {name}({', '.join(signature)}) -> {returns}:\n{docstring(text, 2)}        return cast({returns!r}, {call})\n"

    key = [] if verb == "get" else ["idempotency_key: str | None = None"]
    options = ("body" if body else "query") + "=FIELDS" + (", idempotency_key=idempotency_key" if key else "")
    call = f"self._transport.request({verb.upper()!r}, {url}, {options})"
    methods = [render(name, named, key, result, operation["summary"], call)]
    if "page_token" in named and name.startswith("list"):
        page = schemas[result]["properties"]
        [items] = [field for field in page if page[field].get("type") == "array" and field not in PAGE_SUMMARIES]
        named.remove("page_token")
        returns, summary = f"Iterator[{type_of(page[items]['items'])}]", f"{operation['summary']} from all pages"
        call = f"self._transport.paginate({url}, {items!r}, FIELDS)"
        methods.append(render(name.replace("list", "list_all", 1), named, [], returns, summary, call))
    return methods


def type_of(schema: Json) -> str:
    match schema:
        case {"$ref": str(reference)}:
            return reference.rsplit("/", 1)[1]
        case {"enum": list(values)}:
            return f"Literal{values!r}"
        case {"type": "array"}:
            # Within a service, `list` is a method.
            return f"builtins.list[{type_of(schema['items'])}]"
        case {"type": "object"}:
            return f"dict[str, {type_of(schema['additionalProperties'])}]"
    return SCALARS[schema["type"]]


def docstring(text: str, depth: int) -> str:
    indent = "    " * depth
    escaped = text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", f"\n{indent}")
    return f'{indent}"""{escaped}"""\n'


def snake_case(name: str) -> str:
    return re.sub(r"(?<!^)(?=[A-Z])", "_", name).lower()
