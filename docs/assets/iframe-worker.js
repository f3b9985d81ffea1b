// Browsers refuse web workers on file:// pages, so run the search worker in a hidden iframe there.
if (location.protocol === "file:") {
  // A real worker gets a copy too, and the search worker changes the query that it is given.
  const messageWith = data => new MessageEvent("message", { data: structuredClone(data) });

  window.Worker = class {
    constructor(url) {
      this.frame = document.createElement("iframe");
      this.frame.hidden = true;
      document.body.append(this.frame);

      const scope = this.frame.contentWindow;
      scope.postMessage = data => this.onmessage?.(messageWith(data));

      const script = scope.document.createElement("script");
      script.src = url;
      this.loaded = new Promise(resolve => (script.onload = () => resolve(scope)));
      scope.document.head.append(script);
    }

    postMessage(data) {
      const message = messageWith(data);
      this.loaded.then(scope => scope.dispatchEvent(message));
    }

    terminate() {
      this.frame.remove();
    }
  };
}
