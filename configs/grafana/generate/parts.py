"""Building blocks of the dashboards: panels, rows, variables and links."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from grafana_foundation_sdk.builders import common as common_builders
from grafana_foundation_sdk.builders import dashboard as builders
from grafana_foundation_sdk.builders import prometheus, timeseries
from grafana_foundation_sdk.builders import stat as stat_builders
from grafana_foundation_sdk.builders import table as table_builders
from grafana_foundation_sdk.models import common, dashboard
from grafana_foundation_sdk.models.prometheus import PromQueryFormat

DATA_SOURCE = dashboard.DataSourceRef(type_val="prometheus", uid="${datasource}")
TAG = "mosec"
UIDS = {name: f"mosec-{name}" for name in ("overview", "pipeline", "node", "control-plane")}
# Sizes in the grid of a dashboard.
COLUMNS = 24
WIDTH, HEIGHT = 8, 8
STAT_WIDTH, STAT_HEIGHT = 3, 3
# Pixels of the columns of tables.
MIN_COLUMN_WIDTH, STATE_WIDTH = 70, 145

# Colors of states and thresholds.
PLAIN, HEALTHY, WARNING, CRITICAL = "text", "green", "orange", "red"
STARTING, UPDATING, STOPPING, ENDED = "blue", "light-blue", "purple", "#6e7687"

# Maps the lower limit of each range of values to the color of the range.
Thresholds = dict[float, str]


@dataclass
class Query:
    """A PromQL expression and the legend of its time series."""

    expr: str
    legend: str = ""
    # Whether a graph also shows the time series that are always zero.
    keep_zero: bool = False


@dataclass
class Column:
    """A column of a table: one value for each row."""

    title: str
    expr: str
    unit: str
    thresholds: Thresholds = field(default_factory=dict)
    decimals: int | None = None
    # Text and color for each value.
    texts: dict[int, tuple[str, str]] = field(default_factory=dict)
    # Pixels. The columns without a width share the rest.
    width: int | None = None


@dataclass
class State:
    """A state of the rows for which the expression `condition` has a result."""

    text: str
    color: str
    condition: str


# Functions that create PromQL expressions. `by`: labels to keep. `selector`: label selector in braces.


def quantile(q: float, metric: str, by: str, selector: str) -> str:
    """Returns the quantile `q` (0 to 1) of a histogram. Has no value, instead of NaN, without observations."""
    labels = ", ".join(filter(None, ("le", by)))
    return f"histogram_quantile({q}, sum by ({labels}) (rate({metric}_bucket{selector}[$__rate_interval]))) >= 0"


def quantiles(metric: str, by: str, selector: str, legend: str, qs: Iterable[float] = (0.5, 0.99)) -> list[Query]:
    """Returns one query per quantile of a histogram, by default p50 and p99."""
    return [Query(quantile(q, metric, by, selector), f"{legend} p{q * 100:g}", keep_zero=True) for q in qs]


def mean(metric: str, by: str, selector: str) -> str:
    """Returns the mean of a histogram."""
    return (
        f"sum by ({by}) (rate({metric}_sum{selector}[$__rate_interval]))"
        f" / (sum by ({by}) (rate({metric}_count{selector}[$__rate_interval])) > 0)"
    )


def rate(metric: str, by: str, selector: str) -> str:
    return f"sum by ({by}) (rate({metric}{selector}[$__rate_interval]))"


def ratio(part: str, whole: str) -> str:
    """Returns `part` divided by `whole`. Has no value if `whole` is zero."""
    return f"({part}) / (({whole}) > 0)"


def or_zero(part: str, whole: str) -> str:
    """Returns `part`, and 0 for label values that only `whole` has."""
    return f"({part} or 0 * {whole})"


def increase(metric: str, by: str, selector: str, period: str) -> str:
    """Returns the number of events in a period. Rounds it, because Prometheus extrapolates."""
    return f"round(sum by ({by}) (increase({metric}{selector}[{period}])))"


def copy_label(expr: str, source: str, target: str) -> str:
    """Sets the label `target` of the time series that have the label `source`."""
    return f'label_replace({expr}, "{target}", "$1", "{source}", "(.+)")'


def _unless_zero(expr: str) -> str:
    """Leaves out the time series that are zero in the whole graph, so that they do not fill its legend."""
    return f"({expr}) and max_over_time(({expr})[$__range:$__interval] @ end()) > 0"


def state_column(key: str, states: list[State], width: int = STATE_WIDTH) -> Column:
    """Returns a column with the first state that applies to each row. Its value is larger for earlier states."""
    ranked = {len(states) - index: state for index, state in enumerate(states)}
    expr = " or ".join(f"{rank} * group by ({key}) ({state.condition})" for rank, state in ranked.items())
    texts = {rank: (state.text, state.color) for rank, state in ranked.items()}
    return Column("State", expr, "none", texts=texts, width=width)


def link_to(name: str, variable: str, label: str) -> builders.DashboardLink:
    """Links a time series to another dashboard. There, `variable` gets the value of the series' label."""
    return _data_link(name, variable, "${__field.labels." + label + "}")


def _data_link(name: str, variable: str, value: str) -> builders.DashboardLink:
    url = f"/d/{UIDS[name]}/?var-{variable}={value}&${{datasource:queryparam}}&${{__url_time_range}}"
    return builders.DashboardLink(f"{name}: {value}").type(dashboard.DashboardLinkType.LINK).url(url)


def graph(
    title: str,
    description: str,
    unit: str,
    *queries: Query,
    thresholds: Thresholds | None = None,
    stacked: bool = False,
    links: Iterable[builders.DashboardLink] = (),
    maximum: float | None = None,
    decimals: int | None = None,
    logarithmic: bool = False,
    colors: dict[str, str] | None = None,
    width: int = WIDTH,
) -> timeseries.Panel:
    """Returns a time series panel. Thresholds are shown as lines. `colors`: fixed colors by legend."""
    panel = timeseries.Panel().title(title).description(description).unit(unit).datasource(DATA_SOURCE)
    panel = panel.height(HEIGHT).span(width).no_value("None").line_width(1).fill_opacity(30 if stacked else 0)
    panel = panel.show_points(common.VisibilityMode.NEVER).data_links(list(links))
    panel = panel.legend(
        common_builders.VizLegendOptions()
        .show_legend(True)
        .display_mode(common.LegendDisplayMode.LIST)
        .placement(common.LegendPlacement.BOTTOM)
        .calcs([])
    )
    panel = panel.tooltip(
        common_builders.VizTooltipOptions().mode(common.TooltipDisplayMode.MULTI).sort(common.SortOrder.DESCENDING)
    )
    if logarithmic:
        panel = panel.scale_distribution(
            common_builders.ScaleDistributionConfig().type(common.ScaleDistribution.LOG).log(10)
        )
    else:
        panel = panel.min(0)
    if decimals is not None:
        panel = panel.decimals(decimals)
    if maximum is not None:
        panel = panel.max(maximum)
    if stacked:
        panel = panel.stacking(common_builders.StackingConfig().mode(common.StackingMode.NORMAL).group("A"))
    if thresholds:
        style = common_builders.GraphThresholdsStyleConfig().mode(common.GraphThresholdsStyleMode.DASHED)
        panel = panel.thresholds(_thresholds_config(thresholds)).thresholds_style(style)
    for name, color in (colors or {}).items():
        panel = panel.override_by_name(name, _properties({"color": {"mode": "fixed", "fixedColor": color}}))
    for index, query in enumerate(queries):
        target = _target(query.expr if query.keep_zero else _unless_zero(query.expr), index).range()
        panel = panel.with_target(target.legend_format(query.legend) if query.legend else target)
    return panel


def stat(
    title: str,
    description: str,
    unit: str,
    expr: str,
    *,
    thresholds: Thresholds | None = None,
    texts: dict[str, str] | None = None,
    name: str = "",
    decimals: int | None = None,
    links: Iterable[builders.DashboardLink] = (),
    width: int = STAT_WIDTH,
) -> stat_builders.Panel:
    """Returns a panel with the current value.

    `texts`: text to show for each value. `name`: legend to show instead of the value.
    """
    panel = stat_builders.Panel().title(title).description(description).unit(unit).datasource(DATA_SOURCE)
    panel = panel.height(STAT_HEIGHT).span(width).data_links(list(links))
    panel = panel.graph_mode(common.BigValueGraphMode.NONE).color_mode(common.BigValueColorMode.VALUE)
    panel = panel.reduce_options(common_builders.ReduceDataOptions().calcs(["lastNotNull"]).fields("").values(False))
    panel = panel.thresholds(_thresholds_config(thresholds or {float("-inf"): PLAIN})).no_value("-")
    panel = panel.text_mode(common.BigValueTextMode.NAME if name else common.BigValueTextMode.VALUE)
    if texts:
        results = {
            value: dashboard.ValueMappingResult(text=text, index=index)
            for index, (value, text) in enumerate(texts.items())
        }
        panel = panel.mappings([dashboard.ValueMap(options=results)])
    if decimals is not None:
        panel = panel.decimals(decimals)
    target = _target(expr, 0).instant()
    return panel.with_target(target.legend_format(name) if name else target)


def table(
    title: str,
    description: str,
    keys: dict[str, str],
    columns: list[Column],
    *,
    link: tuple[str, str, str] | None = None,
    ascending: bool = False,
    key_width: int | None = None,
    empty: str = "",
    width: int = WIDTH,
    height: int = HEIGHT,
) -> table_builders.Panel:
    """Returns a table with current values, sorted by the first two `columns`. The first needs a value for each row.

    `keys`: labels that identify a row, with the titles of their columns. `link`: dashboard to open for a row, its
    variable, and the key that sets the variable. `key_width`: pixels of the first key. `empty`: text of a table
    without rows.
    """
    panel = table_builders.Panel().title(title).description(description).unit("none").datasource(DATA_SOURCE)
    panel = panel.height(height).span(width).no_value(empty or "-").min_width(MIN_COLUMN_WIDTH)
    if empty:
        # Grafana would also put the text into each empty cell.
        for key in keys.values():
            panel = panel.override_by_name(key, _properties({"noValue": "-"}))
    sort_state = common_builders.TableSortByFieldState
    panel = panel.sort_by([sort_state().display_name(column.title).desc(not ascending) for column in columns[:2]])
    # Grafana omits the query's letter if only one query has data.
    titles = keys | {"Value": columns[0].title}
    for index, column in enumerate(columns):
        panel = panel.with_target(_target(column.expr, index).instant().format(PromQueryFormat.TABLE))
        titles[f"Value #{_query_letter(index)}"] = column.title
        panel = panel.override_by_name(column.title, _properties(_column_options(column)))
    if key_width:
        panel = panel.override_by_name(next(iter(keys.values())), _properties({"custom.width": key_width}))
    if link:
        name, variable, key = link
        target = _data_link(name, variable, "${__value.raw}").build()
        panel = panel.override_by_name(keys[key], _properties({"links": [target]}))
    order = {name: index for index, name in enumerate(titles)}
    panel = panel.with_transformation(dashboard.DataTransformerConfig(id_val="merge", options={}))
    options = {"excludeByName": {"Time": True}, "indexByName": order, "renameByName": titles}
    return panel.with_transformation(dashboard.DataTransformerConfig(id_val="organize", options=options))


def _column_options(column: Column) -> dict[str, object]:
    options: dict[str, object] = {"unit": column.unit}
    if column.decimals is not None:
        options["decimals"] = column.decimals
    if column.width:
        options["custom.width"] = column.width
    if column.thresholds:
        options["thresholds"] = _thresholds_config({float("-inf"): PLAIN} | column.thresholds).build()
        options["custom.cellOptions"] = {"type": common.TableCellDisplayMode.COLOR_TEXT.value}
    if column.texts:
        results = {
            str(value): dashboard.ValueMappingResult(text=text, color=color, index=index)
            for index, (value, (text, color)) in enumerate(column.texts.items())
        }
        options["mappings"] = [dashboard.ValueMap(options=results)]
        options["custom.align"] = "left"
        options["custom.cellOptions"] = {"type": common.TableCellDisplayMode.COLOR_TEXT.value}
    return options


def _properties(options: dict[str, object]) -> list[dashboard.DynamicConfigValue]:
    return [dashboard.DynamicConfigValue(id_val=name, value=value) for name, value in options.items()]


def variable(name: str, query: str, label: str) -> builders.QueryVariable:
    """Returns a variable with the values of a label. Allows several values and selects all by default."""
    builder = builders.QueryVariable(name).label(label).datasource(DATA_SOURCE).query(query)
    builder = builder.multi(True).include_all(True).all_value(".*")
    builder = builder.current(dashboard.VariableOption(text="All", value="$__all"))
    builder = builder.sort(dashboard.VariableSort.ALPHABETICAL_ASC)
    return builder.refresh(dashboard.VariableRefresh.ON_TIME_RANGE_CHANGED)


def build_dashboard(
    name: str,
    title: str,
    description: str,
    variables: list[builders.QueryVariable],
    rows: dict[str, list],
) -> dashboard.Dashboard:
    """Returns a dashboard with rows of panels and links to the other dashboards. The first row needs no title."""
    builder = builders.Dashboard(title).uid(UIDS[name]).description(description).tags([TAG])
    builder = builder.refresh("10s").time("now-30m", "now").timezone("browser").editable()
    builder = builder.tooltip(dashboard.DashboardCursorSync.CROSSHAIR)
    builder = builder.link(
        builders.DashboardLink("mosec")
        .type(dashboard.DashboardLinkType.DASHBOARDS)
        .tags([TAG])
        .include_vars(True)
        .keep_time(True)
    )
    builder = builder.with_variable(builders.DatasourceVariable("datasource").label("Data source").type("prometheus"))
    for query_variable in variables:
        builder = builder.with_variable(query_variable)
    for row, panels in rows.items():
        if row:
            builder = builder.with_row(builders.Row(row))
        for panel in panels:
            builder = builder.with_panel(panel)
    built = builder.build()
    _arrange(built.panels or [])
    for built_variable in built.templating.list_val or []:
        # Grafana's schema allows these fields only for interval variables.
        built_variable.auto = built_variable.auto_min = built_variable.auto_count = None
    for number, panel in enumerate(built.panels or [], start=1):
        panel.id_val = number
        if panel.type_val == "table":
            # The SDK adds this option, which Grafana 12.2 no longer has.
            panel.options.footer = None
    return built


def _arrange(panels: list) -> None:
    """Moves each panel to the highest free place. The SDK would leave the space beside a tall panel empty."""
    bottoms = [0] * COLUMNS
    for panel in panels:
        place = panel.grid_pos
        place.y, place.x = min((max(bottoms[x : x + place.w]), x) for x in range(COLUMNS - place.w + 1))
        bottoms[place.x : place.x + place.w] = [place.y + place.h] * place.w


def _query_letter(index: int) -> str:
    return chr(ord("A") + index)


def _target(expr: str, index: int) -> prometheus.Dataquery:
    return prometheus.Dataquery().expr(expr).ref_id(_query_letter(index)).datasource(DATA_SOURCE)


def _thresholds_config(thresholds: Thresholds) -> builders.ThresholdsConfig:
    """Returns Grafana's thresholds. Values below the first one are green, unless there is a threshold at -inf."""
    steps = [dashboard.Threshold(color=HEALTHY, value=None)]
    for value, color in sorted(thresholds.items()):
        if value == float("-inf"):
            steps = [dashboard.Threshold(color=color, value=None)]
        else:
            steps.append(dashboard.Threshold(color=color, value=value))
    return builders.ThresholdsConfig().mode(dashboard.ThresholdsMode.ABSOLUTE).steps(steps)
