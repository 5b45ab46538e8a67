import { useEffect, useRef } from 'react';
import uPlot from 'uplot';
import 'uplot/dist/uPlot.min.css';

export interface GraphProps {
  /** Times in seconds, then one list of values for each label. */
  data: uPlot.AlignedData;
  labels: string[];
  format: (value: number) => string;
  /** The ends of the time axis, in seconds. */
  from: number;
  to: number;
  /** The value axis reaches at least this far, so that an idle machine does not look busy. */
  top: number;
  /** Ticks are powers of two. */
  binary?: boolean;
}

const HEIGHT = 170;
const SERIES_COLOURS = ['--accent', '--info'];
const BINARY_STEPS = Array.from({ length: 50 }, (_, power) => 2 ** power);

/** A canvas cannot use CSS variables, so they are resolved through an element. */
function resolveColour(element: HTMLElement, token: string): string {
  element.style.outlineColor = `var(${token})`;
  return getComputedStyle(element).outlineColor;
}

function options(
  element: HTMLElement,
  { labels, format, binary, top }: Omit<GraphProps, 'data' | 'from' | 'to'>,
): uPlot.Options {
  const colour = (token: string) => () => resolveColour(element, token);
  const axis = {
    stroke: colour('--muted'),
    font: `11px ${getComputedStyle(element).fontFamily}`,
    ticks: { show: false },
  };
  const clock = '{HH}:{mm}';
  const withSeconds = '{HH}:{mm}:{ss}';
  return {
    width: element.clientWidth,
    height: HEIGHT,
    cursor: { y: false, drag: { x: false }, bind: { dblclick: () => null }, sync: { key: 'metrics' } },
    scales: { y: { range: (_plot, _min, max) => [0, max > top ? max * 1.1 : top] } },
    axes: [
      {
        ...axis,
        size: 28,
        space: 70,
        grid: { show: false },
        values: [
          [86_400, '{MMM} {D}'],
          [60, clock],
          [0.001, withSeconds],
        ],
      },
      {
        ...axis,
        size: 70,
        grid: { stroke: colour('--border'), width: 1 },
        incrs: binary ? BINARY_STEPS : undefined,
        values: (_plot, ticks) => ticks.map(format),
      },
    ],
    series: [
      { label: 'Time', value: `{MMM} {D} ${withSeconds}` },
      ...labels.map((label, index): uPlot.Series => {
        const stroke = colour(SERIES_COLOURS[index] ?? '--muted');
        return {
          label,
          stroke,
          width: 1.5,
          fill: () => stroke().replace(')', ', 0.1)'),
          value: (plot, value, series, hovered) => {
            const shown = hovered == null ? plot.data[series]?.at(-1) : value;
            return shown == null ? '—' : format(shown);
          },
        };
      }),
    ],
  };
}

/** A time series. `labels` and `format` must keep their identity between renders. */
export function Graph({ data, from, to, top, labels, format, binary }: GraphProps) {
  const container = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  useEffect(() => {
    const element = container.current as HTMLDivElement;
    const graph = new uPlot(options(element, { labels, format, binary, top }), undefined, element);
    plot.current = graph;
    const size = new ResizeObserver(() => graph.setSize({ width: element.clientWidth, height: HEIGHT }));
    size.observe(element);
    const redraw = () => graph.redraw(false);
    const systemTheme = matchMedia('(prefers-color-scheme: dark)');
    systemTheme.addEventListener('change', redraw);
    const theme = new MutationObserver(redraw);
    theme.observe(document.documentElement, { attributeFilter: ['data-theme'] });
    return () => {
      size.disconnect();
      theme.disconnect();
      systemTheme.removeEventListener('change', redraw);
      graph.destroy();
    };
  }, [labels, format, binary, top]);
  useEffect(() => {
    plot.current?.setData(data);
    plot.current?.setScale('x', { min: from, max: to });
  }, [data, from, to, top]);
  return <div className="graph" ref={container} />;
}
