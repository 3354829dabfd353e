// The theme searches for every word as a prefix, so in a question, "to" finds "topics" and "I" finds "improve".
// This removes such words from a query on its way to the search worker.
const STOP_WORDS = new Set(
  `a after an and are as at be before by can could did do does during for from get how i if in is it its my no not
  of on or should so such than that the there this to was we what when where which why will with you your`.split(/\s+/),
);
const QUERY_MESSAGE = 2;

const postToWorker = Worker.prototype.postMessage;
Worker.prototype.postMessage = function (message, ...options) {
  if (message?.type === QUERY_MESSAGE && typeof message.data === "string" && !message.data.includes('"')) {
    const words = message.data.split(/[\s?]+/).filter((word) => word && !STOP_WORDS.has(word.toLowerCase()));
    message = { ...message, data: words.join(" ") || message.data };
  }
  return postToWorker.call(this, message, ...options);
};
