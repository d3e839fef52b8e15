CREATE INDEX unread_chats ON chats (id) WHERE data ->> 'unread' > 0;
