// Renders the contents of a panel.
import {
  createTheme, type DataFrame, FieldType, getDisplayProcessor, type TimeRange, toDataFrame,
} from '@grafana/data';
import { BigValue, type BigValueColorMode, BigValueGraphMode, BigValueJustifyMode, BigValueTextMode, TimeSeries } from '@grafana/ui';
import { TableNG } from '@grafana/ui/unstable';

export interface Frames {
  board: string;
  panel: number;
  legend: string;
  series: Array<{ labels: Record<string, string>; samples: Array<[number, number]> }>;
}

export interface Panel {
  id: number;
  type: string;
  title: string;
  description?: string;
  gridPos: { x: number; y: number; w: number; h: number };
  fieldConfig: { defaults: any; overrides: any[] };
  options: any;
  transformations?: any[];
}

interface Props {
  panel: Panel;
  frames: Frames[];
  range: TimeRange;
  width: number;
  height: number;
}

const theme = createTheme({ colors: { mode: 'light' } });

/** The legend's text with the series' labels filled in. */
const named = (legend: string, labels: Record<string, string>) => legend.replace(/\{\{(\w+)\}\}/g, (_, label) => labels[label] ?? '');

/** One point for each time at which any series has a sample. A missing sample is a gap in the line. */
function spaced(samples: Array<[number, number]>, times: number[]): Array<[number, number | null]> {
  const values = new Map(samples);
  return times.map((time) => [time, values.get(time) ?? null]);
}

/** All series that have samples, with their legend text. */
function namedSeries(frames: Frames[]) {
  const all = frames.flatMap(({ legend, series }) => series.map((one) => ({ name: named(legend, one.labels), ...one })));
  return all.filter(({ samples }) => samples.length > 0);
}

/** The time of the last sample. An instant query returns only the series that exist at that time. */
const lastTime = (frames: Frames[]) => Math.max(...namedSeries(frames).map(({ samples }) => samples.at(-1)![0]));

function lines({ panel, frames }: Props): DataFrame[] {
  const series = namedSeries(frames);
  const times = [...new Set(series.flatMap(({ samples }) => samples.map(([time]) => time)))].sort((a, b) => a - b);
  return series.map(({ name, samples }, index) => {
    const points = spaced(samples, times);
    const config = { ...overridden(panel, name), displayName: name };
    const frame = toDataFrame({
      fields: [
        { name: 'Time', type: FieldType.time, values: points.map(([time]) => time * 1000) },
        { name: 'Value', type: FieldType.number, values: points.map(([, value]) => value), config },
      ],
    });
    const [, value] = frame.fields;
    value.state = { seriesIndex: index, displayName: config.displayName };
    value.display = getDisplayProcessor({ field: value, theme });
    return frame;
  });
}

function Lines(props: Props) {
  const { range, width, height, panel } = props;
  const frames = lines(props);
  const legend = { showLegend: frames.length <= 12, displayMode: 'list', placement: 'bottom', calcs: [] } as any;
  return (
    <TimeSeries frames={frames} structureRev={1} timeRange={range} timeZone="utc" width={width} height={height} legend={legend}
      options={panel.options} replaceVariables={(text: string) => text} {...({} as any)} />
  );
}

function Stat({ panel, frames, width, height }: Props) {
  const end = lastTime(frames);
  // `/^state$/` selects a label to show instead of the sample value.
  const label = panel.options.reduceOptions.fields.replace(/\W/g, '');
  const current = namedSeries(frames).filter(({ samples }) => samples.at(-1)![0] === end);
  const show = getDisplayProcessor({ field: { type: label ? FieldType.string : FieldType.number, config: panel.fieldConfig.defaults }, theme });
  return (
    <div style={{ display: 'flex' }}>
      {current.map(({ name, labels, samples }) => (
        <BigValue key={name} value={show(label ? labels[label] : samples.at(-1)![1])} text={panel.options.text}
          width={width / current.length} height={height} theme={theme} colorMode={panel.options.colorMode as BigValueColorMode}
          graphMode={BigValueGraphMode.None} justifyMode={BigValueJustifyMode.Center} textMode={BigValueTextMode.Value} />
      ))}
    </div>
  );
}

/** Merged by what the lines have in common, named and ordered as the panel's transformation says. */
function table({ panel, frames }: Props): DataFrame {
  const organize = panel.transformations?.find(({ id }) => id === 'organize')?.options ?? {};
  const { excludeByName = {}, renameByName = {}, indexByName = {} } = organize;
  const keys = [...new Set(frames.flatMap(({ series }) => series.flatMap(({ labels }) => Object.keys(labels))))];
  const known = keys.filter((key) => !excludeByName[key] && key !== '__name__');
  const end = lastTime(frames);
  const valueName = (number: number) => (frames.length > 1 ? `Value #${'ABCDEFGH'[number]}` : 'Value');
  const rows = new Map<string, Record<string, unknown>>();
  frames.forEach(({ series }, number) => series.forEach(({ labels, samples }) => {
    const id = frames.length > 1 ? labels.group ?? labels.instance : JSON.stringify(labels);
    const [time, value] = samples.at(-1) ?? [];
    // The queries ran one after another, so a later one may have one more sample.
    if (time !== undefined && time >= end - 1) {
      rows.set(id, { ...rows.get(id), ...labels, [valueName(number)]: value });
    }
  }));
  const names = [...known, ...frames.map((_, number) => valueName(number))]
    .filter((name) => !excludeByName[name]).sort((a, b) => (indexByName[a] ?? 99) - (indexByName[b] ?? 99));
  const all = [...rows.values()];
  return toDataFrame({
    fields: names.map((name) => {
      const shown = renameByName[name] ?? name;
      const type = name.startsWith('Value') ? FieldType.number : FieldType.string;
      const config = overridden(panel, shown);
      return { name: shown, type, config, values: all.map((row) => row[name] ?? null), display: getDisplayProcessor({ field: { type, config }, theme }) };
    }),
  });
}

/** The panel's defaults, and what its overrides say of this field. */
function overridden({ fieldConfig }: Panel, name: string) {
  const config = { ...fieldConfig.defaults, custom: { ...fieldConfig.defaults.custom } };
  for (const { properties } of fieldConfig.overrides.filter(({ matcher }) => matcher.options === name)) {
    for (const { id, value } of properties.filter(({ id }: { id: string }) => id !== 'links')) {
      if (id.startsWith('custom.')) {
        config.custom[id.slice('custom.'.length)] = value;
      } else {
        config[id] = value;
      }
    }
  }
  return config;
}

export function Drawing(props: Props) {
  switch (props.panel.type) {
    case 'stat':
      return <Stat {...props} />;
    case 'table':
      return <TableNG data={table(props)} sortBy={props.panel.options.sortBy} width={props.width} height={props.height} enableVirtualization={false} />;
    default:
      return <Lines {...props} />;
  }
}
