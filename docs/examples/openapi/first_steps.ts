// The backend API guide's first steps, with the client that OpenAPI Generator writes.

import { Configuration, GroupsApi, MessagesApi, ResponseError, UsersApi } from './client'

const config = new Configuration({ basePath: process.env.API, accessToken: process.env.TOKEN })
const users = new UsersApi(config)
const messages = new MessagesApi(config)
const groups = new GroupsApi(config)

console.log((await users.putUser({ id: '42', userChange: { name: 'Ann' } })).address)
const newMessage = { id: 'order-17', to: 'user:42', text: 'Your order is on its way' }
await messages.sendMessage({ newMessage })
console.log((await messages.getMessageStatus({ to: 'user:42', id: 'order-17' })).status)
await groups.putGroup({ id: 'team', groupChange: { name: 'Team', add: ['user:42'] } })
console.log(...(await groups.listMembers({ id: 'team' })).items.map(({ address }) => address))
try {
  await users.getUser({ id: 'nobody' })
} catch (error) {
  if (!(error instanceof ResponseError)) throw error
  console.log(error.response.status, (await error.response.json()).code)
}
