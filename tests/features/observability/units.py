"""Formats values with their units, as Grafana does."""


def format_value(value: float, unit: str, decimals: int | None = None) -> str:
    """Returns a value with its unit. By default, rounds it to three digits."""
    if unit == "percentunit":
        return _round(value * 100, decimals) + "%"
    if unit == "s":
        return _format_duration(value)
    if unit in ("bytes", "Bps"):
        return _format_scaled(value, 1024, ("B", "KiB", "MiB", "GiB", "TiB")) + ("/s" if unit == "Bps" else "")
    if unit in ("reqps", "ops"):
        return _format_scaled(value, 1000, ("", "K", "M"), decimals) + (" req/s" if unit == "reqps" else "/s")
    return _format_scaled(value, 1000, ("", "K", "M"), decimals) + {"celsius": " °C", "watt": " W"}.get(unit, "")


def _format_duration(value: float) -> str:
    for size, name in ((86400, "days"), (3600, "h"), (60, "min"), (1, "s"), (1e-3, "ms"), (1e-6, "µs")):
        if abs(value) >= size:
            return f"{_round(value / size)} {name}"
    return f"{_round(value)} s" if value else "0 s"


def _format_scaled(value: float, base: int, prefixes: tuple[str, ...], decimals: int | None = None) -> str:
    index = 0
    while abs(value) >= base and index + 1 < len(prefixes):
        value, index = value / base, index + 1
    return f"{_round(value, decimals)} {prefixes[index]}".strip()


def _round(value: float, decimals: int | None = None) -> str:
    return f"{value:.{decimals}f}" if decimals is not None else f"{value:.3g}" if abs(value) < 1000 else f"{value:.0f}"
