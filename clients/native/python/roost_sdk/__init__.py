"""Chat SDK for Roost. Start with `await Roost.open(Options(...))`."""

from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import is_dataclass
from typing import TypeVar

from . import roost_sdk_ffi as _generated
from .roost_sdk_ffi import *
from .roost_sdk_ffi import Event, Roost

_T = TypeVar("_T")


def _events(self: Roost) -> AsyncIterator[Event]:
    """Yields every event from now on, until the client is released."""
    stream = self.subscribe()

    async def iterate():
        while (event := await stream.next()) is not None:
            yield event

    return iterate()


async def _observe(self: Roost, query: Callable[[], Awaitable[_T]]) -> AsyncIterator[_T]:
    """Yields the result of `query` now, and again whenever it changes."""
    events = self.events()
    yield (previous := await query())
    async for event in events:
        # A `CHANGED` event precedes each batch of messages.
        if not event.is_MESSAGE() and (value := await query()) != previous:
            yield (previous := value)


def _equals(self, other) -> bool:
    return vars(self) == vars(other) if type(self) is type(other) else NotImplemented


def _describe(self) -> str:
    """Omits bytes, which are keys or images."""
    fields = (
        f"{name}=<{len(value)} bytes>" if isinstance(value, bytes) else f"{name}={value!r}"
        for name, value in vars(self).items()
    )
    return f"{type(self).__name__}({', '.join(fields)})"


# UniFFI's records have an empty repr, and raise an error when they are compared with None.
for _name in _generated.__all__:
    _type = getattr(_generated, _name)
    for _record in filter(is_dataclass, [_type, *vars(_type).values()]):
        _record.__eq__ = _equals
        _record.__repr__ = _record.__str__ = _describe

Roost.events = _events
Roost.observe = _observe
