// Updates the admin page and draws its charts.
'use strict';

(() => {
  const SVG = 'http://www.w3.org/2000/svg';
  const PAUSE_MS = 1000;
  const HIDDEN_PAUSE_MS = 10000;
  const INSIGHT_PAUSE_MS = 10000;
  const PATIENCE_MS = 5000;
  // How long a result stays for each of its characters, so that a command in it can be copied.
  const READING_MS = 150;
  const SPAN_MIN_S = 20;
  // How long a legend shows the last value of a series that has no newer one. The tiles also cover a minute.
  const RECENT_S = 60;
  const OTHER_VERSION = 'another version of larderd';
  const TOKEN_REQUIRED = 'token required';
  // With this header, a wrong token does not open the browser's password dialog, which the timeout would close again.
  const SCRIPT_HEADER = ['X-Requested-With', 'XMLHttpRequest'];
  const NONE = '-';
  const BASE64_MARK = 'base64:';
  const COLOURS = ['one', 'two', 'three'];
  // Events that are listed, and distance of the cursor that shows one.
  const EVENT_COUNT = 5;
  const NEAR_PX = 5;
  // Space for the labels of the axes, and the width that a label of the time axis needs, with and without seconds.
  const MARGIN = { left: 64, top: 8, bottom: 22 };
  const TIME_LABEL_PX = { long: 76, short: 52 };

  // Charts by tile: title, number format, step of its prefixes, and the lines with their series or a function.
  const CHARTS = {
    requests: ['Operations', perSecond, 1000, { gets: 'gets', sets: 'sets', others: 'others' }],
    hits: ['Hit ratio', percent, 1000, { 'of gets': (at) => (at('gets') > 0 ? 100 * at('hits') / at('gets') : null) }],
    latency: ['Latency (p99)', duration, 1000, { get: 'get_p99_us', set: 'set_p99_us' }],
    errors: ['Errors', perSecond, 1000, { failed: 'errors', refused: 'refused' }],
    items: ['Items', count, 1000, { items: 'items' }],
    memory: ['Memory', size, 1024, { 'in use': 'used_bytes', limit: 'limit_bytes' }],
    connections: ['Connections', count, 1000, { open: 'connections' }],
    evictions: ['Evictions', perSecond, 1000, { evicted: 'evictions' }],
    traffic: ['Traffic', sizePerSecond, 1024, { received: 'received_bytes', sent: 'sent_bytes' }],
    cpu: ['CPU', percent, 1000, { 'of one core': (at) => at('cpu_us') / 10000 }],
  };

  // Possible distances between labels on the time axis, in seconds.
  const TIME_STEPS = [5, 10, 15, 20, 30, 60, 120, 300, 600, 900, 1800, 3600, 10800, 21600, 43200];

  const find = (id) => document.getElementById(id);
  const state = {
    span: '15m', past: null, events: [], cursor: null, timer: 0, asked: 0,
    updated: Date.now() / 1000, parts: {}, orders: {}, settings: {}, resultTimer: 0,
    // The document has the first one. Five seconds later, clients have rates.
    insightAt: Date.now() - INSIGHT_PAUSE_MS / 2,
  };
  const title = `${find('host').textContent} - larder`;
  const charts = [...document.querySelectorAll('[data-chart]')];

  // Numbers, formatted as in `src/report/units.rs`.

  function scaled(number, step, units) {
    let index = 0;
    while (number >= step - 0.5 && index + 1 < units.length) {
      number /= step;
      index += 1;
    }
    const whole = index === 0 && Number.isInteger(number);
    const digits = whole || number >= 99.95 ? 0 : number >= 9.995 ? 1 : 2;
    return units[index] ? number.toFixed(digits) + ' ' + units[index] : number.toFixed(digits);
  }

  function count(number) {
    return scaled(number, 1000, ['', 'k', 'M', 'G', 'T']);
  }

  function size(number) {
    return scaled(number, 1024, ['B', 'KiB', 'MiB', 'GiB', 'TiB']);
  }

  function duration(us) {
    return scaled(us, 1000, ['\u00b5s', 'ms', 's']);
  }

  function perSecond(number) {
    return count(number) + '/s';
  }

  function sizePerSecond(number) {
    return size(number) + '/s';
  }

  function percent(number) {
    return number.toFixed(number === 0 || number >= 99.95 ? 0 : 1) + ' %';
  }

  function clock(unixSeconds, withSeconds) {
    const date = new Date(unixSeconds * 1000);
    const two = (number) => String(number).padStart(2, '0');
    const minutes = two(date.getHours()) + ':' + two(date.getMinutes());
    return withSeconds ? minutes + ':' + two(date.getSeconds()) : minutes;
  }

  // The document.

  function make(name, attributes, text) {
    const element = document.createElementNS(SVG, name);
    for (const [key, value] of Object.entries(attributes)) {
      element.setAttribute(key, value);
    }
    if (text !== undefined) {
      element.textContent = text;
    }
    return element;
  }

  // Copies what differs, so that selection, focus and scrolling stay.
  function merge(before, now) {
    for (const { name } of [...before.attributes]) {
      if (!now.hasAttribute(name)) {
        before.removeAttribute(name);
      }
    }
    for (const { name, value } of now.attributes) {
      attribute(before, name, value);
    }
    const nodes = [...now.childNodes];
    nodes.forEach((next, index) => {
      const node = before.childNodes[index];
      if (!node) {
        before.append(next);
      } else if (node.nodeName !== next.nodeName) {
        node.replaceWith(next);
      } else if (node.nodeType === Node.TEXT_NODE) {
        setText(node, next.data);
      } else {
        merge(node, next);
      }
    });
    while (before.childNodes.length > nodes.length) {
      before.lastChild.remove();
    }
  }

  function setText(node, text) {
    if (node.textContent !== text) {
      node.textContent = text;
    }
  }

  function attribute(element, name, value) {
    if (element.getAttribute(name) !== value) {
      element.setAttribute(name, value);
    }
  }

  // Shows a part that the daemon has sent. It is kept in its order, for another sorting.
  function show(part) {
    for (const element of [part, ...part.querySelectorAll('section')]) {
      state.parts[element.id] = element;
    }
    const now = part.cloneNode(true);
    enable(now);
    now.querySelectorAll('table').forEach(arrange);
    const shown = find(part.id);
    if (!shown) {
      throw new Error(OTHER_VERSION);
    }
    const focused = document.activeElement;
    const control = shown.contains(focused.closest('table')) ? focused.cloneNode(true) : null;
    merge(shown, now);
    // Rows are merged by position, so the focused control may now act on another client or key.
    if (control && !control.isEqualNode(document.activeElement)) {
      focused.blur();
      const controls = [...shown.querySelectorAll('a, button')];
      controls.find((other) => other.isEqualNode(control))?.focus({ preventScroll: true });
    }
  }

  // Controls that need this script are disabled until it runs.
  function enable(root) {
    root.querySelectorAll(':disabled').forEach((control) => control.removeAttribute('disabled'));
  }

  // Sorts the rows as the user has chosen. Values that are missing come last.
  function arrange(table) {
    const order = state.orders[table.dataset.table];
    if (!order) {
      return;
    }
    const { figure, sign } = order;
    const head = table.querySelector(`[data-figure="${figure}"]`);
    // Columns without any value are left out.
    if (!head) {
      return;
    }
    const column = head.cellIndex;
    head.setAttribute('aria-sort', sign > 0 ? 'ascending' : 'descending');
    const rows = Array.from(table.tBodies[0].rows, (row) => {
      const { textContent: text, dataset: { number } } = row.cells[column];
      return { row, text, number: number === undefined ? NaN : Number(number) };
    });
    rows.sort((a, b) => {
      const [isMissing, isOtherMissing] = [a.text === NONE, b.text === NONE];
      const order = isNaN(a.number - b.number)
        ? a.text.localeCompare(b.text, 'en', { numeric: true }) : a.number - b.number;
      return isMissing - isOtherMissing || sign * order;
    });
    table.tBodies[0].append(...rows.map(({ row }) => row));
  }

  // The first click sorts, the second reverses, the third restores the order of the daemon.
  function sort(head) {
    const table = head.closest('table');
    const [id, figure] = [table.dataset.table, head.dataset.figure];
    const before = state.orders[id];
    // The first column names the row.
    const first = head.cellIndex > 0 && ['number', 'bar'].includes(head.className) ? -1 : 1;
    const section = head.closest('section');
    state.parts[section.id] ||= section.cloneNode(true);
    if (!before || before.figure !== figure) {
      state.orders[id] = { figure, sign: first };
    } else if (before.sign === first) {
      before.sign = -first;
    } else {
      delete state.orders[id];
    }
    show(state.parts[section.id]);
  }

  function click(event) {
    const target = event.target.closest('thead button, a.look, [data-client]');
    if (!target) {
      return;
    }
    if (target.matches('a.look')) {
      find('lookup').elements.key.value = target.textContent;
      lookUp();
    } else if (target.dataset.client) {
      const client = target.dataset.client;
      if (ask('client_kill', `Close client ${client}, ${target.closest('tr').cells[1].textContent}?`)) {
        post('client_kill?client=' + client);
      }
    } else {
      sort(target.parentNode);
    }
  }

  async function lookUp() {
    try {
      await showParts('?key=' + encodeURIComponent(find('lookup').elements.key.value));
    } catch (error) {
      find('found').replaceChildren();
      showResult(`Failed: ${error.message}.`);
    }
  }

  // History: one array for each series, parallel to `time`.

  function addHistory(added, isNew) {
    const past = state.past;
    state.events = added.events;
    if (isNew || !past) {
      state.past = { spanS: added.span_s, intervalS: added.interval_s, series: added.series };
      return;
    }
    const time = past.series.time;
    for (const [name, values] of Object.entries(added.series)) {
      past.series[name].push(...values);
    }
    let old = 0;
    while (old < time.length && time[old] <= time[time.length - 1] - past.spanS) {
      old += 1;
    }
    for (const values of Object.values(past.series)) {
      values.splice(0, old);
    }
    if (state.cursor !== null) {
      state.cursor = Math.max(0, state.cursor - old);
    }
  }

  // The charts. They share the time span and the cursor.

  function roundUp(number, step) {
    if (number <= 0) {
      return 1;
    }
    let unit = 1;
    while (unit * step <= number) {
      unit *= step;
    }
    while (unit * 10 <= number) {
      unit *= 10;
    }
    while (unit > number) {
      unit /= 10;
    }
    return [1, 2, 3, 4, 5, 6, 8, 10].find((factor) => factor * unit >= number) * unit;
  }

  // The selected span, or less while the history is shorter. The margin keeps the mark of the startup in the chart.
  function shownSpanS() {
    const time = state.past ? state.past.series.time : [];
    if (time.length === 0) {
      return SPAN_MIN_S;
    }
    const first = Math.min(time[0], ...state.events.map((event) => event.time));
    const knownS = time[time.length - 1] - first + state.past.intervalS;
    return Math.min(state.past.spanS, Math.max(SPAN_MIN_S, knownS));
  }

  function drawAll() {
    charts.forEach(draw);
  }

  function draw(chart) {
    const plot = chart.querySelector('.plot');
    const name = chart.dataset.chart;
    const [title, form, step, figures] = CHARTS[name];
    attribute(chart, 'data-severity', document.querySelector(`[data-tile=${name}]`).dataset.severity);
    const series = state.past ? state.past.series : { time: [] };
    const time = series.time;
    const lines = Object.values(figures).map((figure) => time.map((_, index) => (
      typeof figure === 'string' ? series[figure][index] : figure((name) => series[name][index]))));
    const box = { width: plot.clientWidth, height: Math.max(0, plot.clientHeight - MARGIN.bottom) };
    const highest = Math.max(0, ...lines.flat().filter((value) => value !== null));
    const top = name === 'hits' ? 100 : roundUp(highest, step);
    const end = time.length > 0 ? time[time.length - 1] : 0;
    const spanS = shownSpanS();
    const x = (at) => box.width - ((end - at) / spanS) * Math.max(0, box.width - MARGIN.left);
    const y = (value) => box.height - (value / top) * (box.height - MARGIN.top);
    const parts = [...valueAxis(top, form, y, box), ...timeAxis(end, spanS, x, box)];
    // The newest point can be older than an event.
    const ends = (event) => [event.time, event.until].map((at) => (
      Math.max(MARGIN.left, Math.min(x(at), box.width - 1))));
    const events = state.events.filter((event) => event.until > end - spanS);
    for (const event of events) {
      const [left, right] = ends(event);
      parts.push(make('line', { class: 'event', x1: left, x2: left, y1: 0, y2: box.height }));
      parts.push(make('rect', {
        class: 'event', x: left, width: right - left, y: 0, height: box.height,
      }));
    }
    // The first line is the most important, so it is drawn on top.
    const paths = lines.map((values, index) => make('path', { class: COLOURS[index], d: path(time, values, x, y) }));
    parts.push(...paths.reverse());
    const area = path(time, lines[0], x, y).split('M').slice(1).map((part) => {
      const ends = [part.split('L').pop(), part].map((from) => parseFloat(from));
      return `M${part}L${ends[0]} ${box.height}L${ends[1]} ${box.height}Z`;
    });
    parts.push(make('path', { class: 'area one', d: area.join('') }));
    const at = state.cursor === null ? time.length - 1 : Math.min(state.cursor, time.length - 1);
    if (state.cursor !== null && at >= 0) {
      const place = x(time[at]);
      parts.push(make('line', { class: 'cross', x1: place, x2: place, y1: 0, y2: box.height }));
    }
    plot.replaceChildren(...parts);
    setText(chart.querySelector('h2'), title);
    const legend = chart.querySelector('.legend').cloneNode();
    Object.keys(figures).forEach((label, index) => {
      // Latency is sampled, so the newest point often has no value even under steady traffic.
      const recent = lines[index].findLast((value, point) => value !== null && end - time[point] < RECENT_S);
      const value = (state.cursor === null ? recent : lines[index][at]) ?? null;
      legend.append(legendEntry(COLOURS[index], `${label} ${value === null ? NONE : form(value)}`));
    });
    if (state.cursor !== null && at >= 0) {
      legend.append(legendEntry('time', 'at ' + clock(time[at], true)));
      const place = x(time[at]);
      const isNear = ([left, right]) => left - NEAR_PX <= place && place <= right + NEAR_PX;
      for (const event of events.filter((event) => isNear(ends(event)))) {
        legend.append(legendEntry('event', event.text));
      }
    }
    merge(chart.querySelector('.legend'), legend);
  }

  // The marks of the charts as text, the newest first.
  function listEvents() {
    const list = find('events').cloneNode();
    for (const event of state.events.slice(-EVENT_COUNT).reverse()) {
      const today = new Date().getDate();
      const time = (at) => (new Date(at * 1000).getDate() === today ? '' : 'yesterday ') + clock(at, true);
      const more = event.count > 1 ? `, ${event.count} times until ${time(event.until)}` : '';
      list.append(legendEntry('event', `${time(event.time)} ${event.text}${more}`));
    }
    merge(find('events'), list);
  }

  function valueAxis(top, form, y, box) {
    return [0, top / 2, top].flatMap((value) => {
      const height = Math.round(y(value)) + 0.5;
      const withoutZeros = form(value).replace(/(\.\d*?)0+(?=\D|$)/, '$1').replace(/\.(?=\D|$)/, '');
      return [
        make('line', { class: value === 0 ? 'axis' : 'grid', x1: MARGIN.left, x2: box.width, y1: height, y2: height }),
        make('text', { class: 'value', x: MARGIN.left - 6, y: height + 4 }, withoutZeros),
      ];
    });
  }

  function timeAxis(end, spanS, x, box) {
    const parts = [make('line', { class: 'axis', x1: MARGIN.left, x2: MARGIN.left, y1: MARGIN.top, y2: box.height })];
    const fits = (seconds) => x(end) - x(end - seconds) >= TIME_LABEL_PX[seconds < 60 ? 'long' : 'short'];
    const step = TIME_STEPS.find(fits) ?? spanS;
    const zoneS = new Date(end * 1000).getTimezoneOffset() * 60;
    for (let at = end - (end - zoneS) % step; at > end - spanS && end > 0; at -= step) {
      const place = x(at);
      const words = clock(at, step < 60);
      parts.push(make('line', { class: 'axis', x1: place, x2: place, y1: box.height, y2: box.height + 4 }));
      // The newest label appears once it fits, because moving it inside would make it overlap its neighbour.
      if (place <= box.width - 4 * words.length) {
        parts.push(make('text', { class: 'time', x: place, y: box.height + 17 }, words));
      }
    }
    return parts;
  }

  // Missing points interrupt the line, because the daemon was not running. Points without a value, which are normal for
  // a sampled series, do so only if there are many. A single value is a dot.
  function path(time, values, x, y) {
    let words = '';
    let before = null;
    const stopS = state.past ? 3 * state.past.intervalS : 0;
    const gapS = state.past ? Math.max(stopS, state.past.spanS / 60) : 0;
    values.forEach((value, index) => {
      if (index > 0 && time[index] - time[index - 1] > stopS) {
        before = null;
      }
      if (value === null) {
        return;
      }
      const isNext = before !== null && time[index] - before <= gapS;
      const place = `${x(time[index]).toFixed(1)} ${y(value).toFixed(1)}`;
      words += isNext ? `L${place}` : `M${place}L${place}`;
      before = time[index];
    });
    return words;
  }

  function legendEntry(name, text) {
    const line = document.createElement('li');
    line.className = name;
    line.appendChild(document.createElement('span')).textContent = text;
    return line;
  }

  function pointAt(plot, clientX) {
    const time = state.past ? state.past.series.time : [];
    if (time.length === 0) {
      return null;
    }
    const { left, width } = plot.getBoundingClientRect();
    const share = (clientX - left - MARGIN.left) / Math.max(1, width - MARGIN.left);
    const wanted = time[time.length - 1] - (1 - share) * shownSpanS();
    let best = 0;
    time.forEach((at, index) => {
      if (Math.abs(at - wanted) < Math.abs(time[best] - wanted)) {
        best = index;
      }
    });
    return best;
  }

  function moveCursor(to) {
    state.cursor = to;
    drawAll();
  }

  function step(event) {
    const last = state.past ? state.past.series.time.length - 1 : -1;
    const at = state.cursor === null ? last : state.cursor;
    const to = {
      ArrowLeft: at - 1, ArrowRight: at + 1, Home: 0, End: last, Escape: null,
    }[event.key];
    if (to === undefined || last < 0) {
      return;
    }
    event.preventDefault();
    moveCursor(to === null ? null : Math.max(0, Math.min(last, to)));
  }

  // Requests.

  function send(method, path) {
    // Drops a user name and password in the address, which fetch rejects.
    return fetch(new URL(path, location.origin), {
      method, headers: [SCRIPT_HEADER], cache: 'no-store', credentials: 'same-origin',
      signal: AbortSignal.timeout(PATIENCE_MS),
    }).catch(fail);
  }

  async function request(path) {
    const answer = await send('GET', path);
    return checked(answer.status, () => answer.json().catch(fail));
  }

  // Errors of the network and timeouts have no text for people.
  function fail() {
    throw new Error('no response');
  }

  function checked(status, body) {
    if (status !== 200) {
      throw new Error(status === 401 ? TOKEN_REQUIRED : `HTTP status ${status}`);
    }
    return body();
  }

  // The browser parses the answer to this kind of request without running scripts in it.
  async function requestDocument(path) {
    const call = new XMLHttpRequest();
    call.open('GET', new URL(path, location.origin));
    call.setRequestHeader(...SCRIPT_HEADER);
    Object.assign(call, { responseType: 'document', timeout: PATIENCE_MS });
    await new Promise((done, failed) => {
      call.onload = done;
      call.onerror = call.ontimeout = failed;
      call.send();
    }).catch(fail);
    return checked(call.status, () => call.response);
  }

  async function showParts(query) {
    const parts = await requestDocument('/api/v1/page' + query);
    [...parts.body.children].forEach(show);
  }

  async function update(isNew) {
    clearTimeout(state.timer);
    state.asked += 1;
    const number = state.asked;
    const times = state.past ? state.past.series.time : [];
    const since = isNew || times.length === 0 ? 0 : times[times.length - 1];
    try {
      // This runs the checks, so it comes first: the header, the tiles and the title then change together.
      if (Date.now() - state.insightAt >= INSIGHT_PAUSE_MS) {
        state.insightAt = Date.now();
        await showParts('?part=insight');
      }
      const path = `/api/v1/history?span=${state.span}&since=${since}`;
      const [parts, history] = await Promise.all([requestDocument('/api/v1/page'), request(path)]);
      if (number !== state.asked) {
        return;
      }
      addHistory(history, since === 0);
      listEvents();
      [...parts.body.children].forEach(show);
      fillSettings();
      drawAll();
      showStatus(null);
    } catch (error) {
      if (number !== state.asked) {
        return;
      }
      showStatus(error.message);
      state.insightAt = 0;
    }
    // Tabs in the background show a problem or a lost daemon in their title.
    state.timer = setTimeout(update, document.hidden ? HIDDEN_PAUSE_MS : PAUSE_MS, false);
  }

  function change(event) {
    event.preventDefault();
    const form = event.target;
    const fields = new URLSearchParams(new FormData(form));
    let query;
    try {
      query = fields.has('prefix') ? 'prefix=' + encodeKey(fields.get('prefix')) : fields.toString();
    } catch {
      showResult('Failed: the prefix is not valid base64.');
      return;
    }
    const question = questionBefore(form.dataset.change, fields);
    if (!question || ask(form.dataset.change, question)) {
      post(form.dataset.change + (query && '?' + query));
    }
  }

  // In a cluster, the question repeats the notice that the action covers only this node.
  function ask(action, question) {
    return confirm(`${question}\n\n${find('scope-' + action).textContent}`.trimEnd());
  }

  // The page shows a key that is not text as `base64:` and its encoded bytes, so it accepts that form too.
  function encodeKey(text) {
    if (!text.startsWith(BASE64_MARK)) {
      return encodeURIComponent(text);
    }
    const bytes = [...atob(text.slice(BASE64_MARK.length))];
    return bytes.map((byte) => '%' + byte.charCodeAt(0).toString(16).padStart(2, '0')).join('');
  }

  // Every change that can destroy items needs a confirmation. Returns null for the others.
  function questionBefore(action, fields) {
    const [limit, wanted] = [find('current').dataset.megabytes, fields.get('megabytes')].map(Number);
    if (action === 'cache_memlimit' && wanted < limit) {
      return `Lower the memory limit from ${limit} MiB to ${wanted} MiB? This can evict items.`;
    }
    if (action === 'flush_prefix') {
      return `Delete all items whose keys begin with "${fields.get('prefix')}"?`;
    }
    return action === 'flush_all' ? 'Delete all items?' : null;
  }

  // Fields follow changes from elsewhere, unless the user has entered another value.
  function fillSettings() {
    find('changes').hidden = !('allowed' in find('access').dataset);
    for (const [name, value] of Object.entries(find('current').dataset)) {
      const field = find('changes').querySelector(`[name=${name}]`);
      const before = state.settings[name];
      if (before === undefined || (before !== value && field.value === before)) {
        field.value = value;
      }
      state.settings[name] = value;
    }
  }

  function showResult(words) {
    clearTimeout(state.resultTimer);
    find('result').textContent = words;
    state.resultTimer = setTimeout(showResult, Math.max(2 * PATIENCE_MS, READING_MS * words.length), '');
  }

  async function post(path) {
    // The change may delete the item of the last lookup.
    find('found').replaceChildren();
    try {
      const answer = await send('POST', '/api/v1/' + path);
      const words = answer.status === 401 ? TOKEN_REQUIRED : (await answer.text().catch(fail)).trim();
      showResult(answer.ok ? words : `Failed: ${words.replace(/^Forbidden: /, '')}.`);
    } catch (error) {
      showResult(`Failed: ${error.message}.`);
    }
    state.insightAt = 0;
    update(false);
  }

  // Screen readers read this text aloud, so it changes only with the status.
  function showStatus(problem) {
    document.body.className = problem === null ? 'live' : 'lost';
    if (problem === null) {
      state.updated = Date.now() / 1000;
      setText(find('live'), '');
      const verdict = find('verdict');
      const isProblem = ['warning', 'critical'].includes(verdict.dataset.severity);
      document.title = isProblem ? `${verdict.textContent} - ${title}` : title;
      return;
    }
    const words = problem[0].toUpperCase() + problem.slice(1);
    const advice = {
      [TOKEN_REQUIRED]: 'Reload the page, and enter the new token as the password.',
      [OTHER_VERSION]: 'Reload the page.',
    }[problem] ?? 'Retrying. On its host, systemctl status larderd shows the reason.';
    setText(find('live'), `${words} since ${clock(state.updated, true)}. ${advice}`);
    document.title = `${words} - ${title}`;
  }

  function begin() {
    // The link would change the address, and so the section.
    document.querySelector('.skip').addEventListener('click', (event) => {
      event.preventDefault();
      find('main').focus();
    });
    enable(document);
    const tiles = find('tiles');
    tiles.elements.chart.value = find('chart').dataset.chart;
    tiles.addEventListener('change', (event) => {
      find('chart').dataset.chart = event.target.value;
      moveCursor(null);
    });
    find('spans').elements.span.value = state.span;
    find('spans').addEventListener('change', (event) => {
      state.span = event.target.value;
      state.cursor = null;
      update(true);
    });
    find('changes').addEventListener('submit', change);
    find('main').addEventListener('click', click);
    fillSettings();
    find('key').hidden = false;
    find('lookup').addEventListener('submit', (event) => {
      event.preventDefault();
      lookUp();
    });
    for (const chart of charts) {
      const plot = chart.querySelector('.plot');
      plot.addEventListener('pointermove', (event) => moveCursor(pointAt(plot, event.clientX)));
      plot.addEventListener('pointerleave', () => moveCursor(null));
      plot.addEventListener('keydown', step);
      plot.addEventListener('blur', () => moveCursor(null));
      new ResizeObserver(() => draw(chart)).observe(plot);
    }
    find('history').hidden = false;
    find('chart').hidden = false;
    document.addEventListener('visibilitychange', () => {
      if (!document.hidden) {
        update(false);
      }
    });
    update(true);
  }

  begin();
})();
