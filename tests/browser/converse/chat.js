// Runs Converse.js, a third-party XMPP client, over WebSocket. The credentials come from the URL
// fragment: #PHONE/PASSWORD.

import './converse/converse.min.js';

const [user, password] = decodeURIComponent(location.hash.slice(1)).split('/');

// Opens the new chat dialog if there are no chats yet.
const FIRST_CHAT_PLUGIN = 'roost-first-chat';
converse.plugins.add(FIRST_CHAT_PLUGIN, {
  initialize() {
    const { api } = this._converse;
    api.listen.on('chatBoxesFetched', async () => {
      const chats = await api.chats.get();
      if (chats.length === 0) {
        api.modal.show('converse-new-chat-modal', { model: new converse.env.Model() });
      }
    });
    // If a message arrives first, close the dialog and show that chat instead.
    api.listen.on('chatBoxInitialized', (chat) => {
      const modal = api.modal.get('converse-new-chat-modal')?.modal;
      if (modal) {
        modal.hide();
        chat.maybeShow(true);
      }
    });
  },
});

converse.initialize({
  allow_adhoc_commands: false,
  allow_message_retraction: 'none',
  allow_non_roster_messaging: true,
  allow_registration: false,
  assets_path: '/converse/',
  authentication: 'login',
  auto_login: true,
  auto_reconnect: true,
  blacklisted_plugins: ['converse-omemo'],
  discover_connection_methods: false,
  i18n: 'en',
  jid: `${user}@localhost`,
  keepalive: false,
  locked_domain: 'localhost',
  locked_muc_domain: 'hidden',
  muc_domain: 'groups.localhost',
  nickname: user.replace('+', ''),
  password,
  persistent_store: 'sessionStorage',
  play_sounds: false,
  show_background: false,
  show_client_info: false,
  view_mode: 'fullscreen',
  whitelisted_plugins: [FIRST_CHAT_PLUGIN],
  websocket_url: `ws://${location.host}/xmpp-websocket`,
});
