/** @typedef {{id: string, name: string, text: string}} Message */

const list = /** @type {HTMLOListElement} */ (document.getElementById("messages"));
const name = /** @type {HTMLInputElement} */ (document.getElementById("name"));
const text = /** @type {HTMLInputElement} */ (document.getElementById("text"));

/** @type {Set<string>} */
const shown = new Set();
/**
 * The bodies of this page's messages. Pub/sub may lose one, so each is sent until the history has it.
 * @type {Set<string>}
 */
const unstored = new Set();
let socket = connect();

/** @returns {WebSocket} */
function connect() {
  const opened = new WebSocket(`ws://${location.host}/ws`);
  opened.onmessage = (event) => {
    /** @type {{body: string, stored: boolean}} */
    const { body, stored } = JSON.parse(event.data);
    if (stored) unstored.delete(body);
    show(JSON.parse(body));
  };
  opened.onclose = () => setTimeout(() => (socket = connect()), 1000);
  return opened;
}

/** @param {Message} message */
function show(message) {
  if (shown.has(message.id)) return;
  shown.add(message.id);
  const item = document.createElement("li");
  const author = document.createElement("b");
  author.textContent = `${message.name}: `;
  item.append(author, String(message.text));
  list.append(item);
  item.scrollIntoView();
}

/** @param {string} body */
function send(body) {
  if (socket.readyState === WebSocket.OPEN) socket.send(body);
}

document.addEventListener("submit", (event) => {
  event.preventDefault();
  const body = JSON.stringify({ id: crypto.randomUUID(), name: name.value, text: text.value });
  text.value = "";
  unstored.add(body);
  send(body);
});
setInterval(() => unstored.forEach(send), 2000);
