/** @typedef {{id: string, name: string, text: string}} Message */

const list = /** @type {HTMLOListElement} */ (document.getElementById("messages"));
const name = /** @type {HTMLInputElement} */ (document.getElementById("name"));
const text = /** @type {HTMLInputElement} */ (document.getElementById("text"));

/** @type {Set<string>} */
const shown = new Set();
/**
 * The bodies of this page's messages. Pub/sub may lose one, so each is sent until the stream has it.
 * @type {Set<string>}
 */
const unstored = new Set();
/** Where the page continues in the stream when it connects again. */
let nextOffset = 0;
let socket = connect();

/** @returns {WebSocket} */
function connect() {
  const opened = new WebSocket(`ws://${location.host}/ws?from=${nextOffset}`);
  opened.onmessage = (event) => {
    /** @type {{body: string, offset?: number}} Only a message from the stream has an offset. */
    const { body, offset } = JSON.parse(event.data);
    if (offset !== undefined) {
      nextOffset = offset + 1;
      unstored.delete(body);
    }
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
